"""The tutorial with all four node types shows its example's code, and what that prints."""

import signal
import subprocess
import sys

import pytest

from .test_docs_commands import ROOT, blocks, terminal  # noqa: F401  a fixture

pytestmark = pytest.mark.slow
PAGE = "examples/whole_network.md"
EXAMPLE = ROOT / "examples" / "whole_network.py"


def unindented(text):
    return "\n".join(line.strip() for line in text.splitlines())


def test_the_pages_code_is_the_examples():
    shown, source = blocks(PAGE, "python"), unindented(EXAMPLE.read_text())

    assert shown
    assert [each for each in shown if unindented(each) not in source] == []


@pytest.mark.spark
@pytest.mark.long
def test_the_example_prints_what_the_page_shows(terminal):  # noqa: F811
    command = [sys.executable, EXAMPLE]
    with subprocess.Popen(command, cwd=terminal.folder, stdout=subprocess.PIPE, text=True) as run:
        try:
            printed, _ = run.communicate(timeout=600)
        finally:
            run.send_signal(signal.SIGINT)  # if it hangs; a kill would leave its nodes running

    assert (run.returncode, printed) == (0, "".join(blocks(PAGE, "text")))
