"""The command as process 1, and as a user whom the password file does not list."""

import os
import pwd
import signal
import subprocess
import sys

import psutil
import pytest

from luxrelay.archive import java
from luxrelay.cli.main import main
from luxrelay.errors import ArchiveError

NEW_NAMESPACE = ("unshare", "--pid", "--fork", "--kill-child")
COMMAND = """
import subprocess, sys, time
from luxrelay.cli import main
def run(_):
    subprocess.run(["sh", "-c", "for each in 1 2 3; do true & done"])
    print("has left orphans", flush=True)
    return int(sys.stdin.readline())
main._run, sys.argv[1:] = run, ["logs"]
sys.exit(main.main())
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("ending", "code"), [(signal.SIGTERM, 143), (signal.SIGINT, 130), (None, 7)]
)
def test_process_1_reaps_orphans_and_ends_with_the_command(eventually, ending, code):
    if subprocess.run([*NEW_NAMESPACE, "true"], capture_output=True, check=False).returncode:
        pytest.skip("this user cannot make a namespace of processes")
    words = [*NEW_NAMESPACE, "env", "--default-signal", sys.executable, "-c", COMMAND]
    with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as outer:
        try:
            assert outer.stdout.readline() == b"has left orphans\n"
            (first,) = psutil.Process(outer.pid).children()
            eventually(lambda: len(first.children()) <= 1)
            if ending is None:
                os.write(outer.stdin.fileno(), b"7\n")
            else:
                first.send_signal(ending)
            assert outer.wait(60) == code
        finally:
            outer.kill()


@pytest.fixture
def nameless(monkeypatch):
    for name in ("HOME", "XDG_CONFIG_HOME", "XDG_DATA_HOME", "XDG_STATE_HOME"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(pwd, "getpwuid", {}.__getitem__)


@pytest.mark.usefixtures("nameless")
@pytest.mark.parametrize(
    "words",
    [
        ["pub", "/audit/1/web", "hello", "--gateway", "127.0.0.1:1"],
        ["context", "add", "here", "127.0.0.1:1"],
        ["dev"],
    ],
)
def test_a_user_without_a_home_is_told_what_to_set(capsys, words):
    assert main(words) == 1
    assert "set HOME or XDG_" in capsys.readouterr().err


@pytest.mark.usefixtures("nameless")
def test_a_user_without_a_home_has_no_contexts():
    assert main(["context", "list"]) == 0


@pytest.mark.usefixtures("nameless")
def test_spark_is_not_started_for_a_user_without_a_name(monkeypatch):
    monkeypatch.setattr(java, "_major_version", lambda _: 25)
    monkeypatch.setattr(java.shutil, "which", lambda *_, **__: "java")
    with pytest.raises(ArchiveError, match=f"user id {os.getuid()} has none"):
        java.find_java({})
