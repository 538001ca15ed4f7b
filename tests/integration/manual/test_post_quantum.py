"""The page on post-quantum keys works as it is typed."""

import pytest

from .test_docs_commands import terminal, typed  # noqa: F401  a fixture

pytestmark = [pytest.mark.slow, pytest.mark.long]


def test_a_hybrid_key_publishes_and_a_reader_verifies(terminal, eventually):  # noqa: F811
    terminal.begin("luxrelay dev --port 0")
    eventually(lambda: "ready" in (terminal.folder / "log").read_text())

    for line in typed("docs/how-to/sign-post-quantum.md"):
        terminal.type(line)

    assert "hybrid" in terminal.type("luxrelay keys show audit.pem")
    assert terminal.type("luxrelay sub /audit/1/events --count 1") == "user 17 signed in\n"
