"""Run a command on copies of a folder, and kill it before its first, second, ... write.

    python killed_opening.py FOLDER COPIES WORD...

``COPIES/N`` is what the command leaves if it is killed before its Nth write, and the last copy is
that of a run without a kill. Its output is in ``COPIES/N.out``, and ``{N}`` in a word is that
number. A relay ends once it has started, and is then started again on each copy. The processes are
forked, which saves their imports.
"""

import os
import shutil
import signal
import sys
from itertools import count
from pathlib import Path

import luxrelay.node.assembly  # noqa: F401
from luxrelay.cli.main import main
from luxrelay.node.store.rocks import Database

WRITES_MAX = 300
DEADLINE_S = 120


def run(folder, words, writes):
    """In the child: run the command, and end before a write."""
    left = count(writes - 1, -1)

    def step():
        if not next(left):
            os.kill(os.getpid(), signal.SIGKILL)

    def counted(write):
        return lambda *arguments: step() or write(*arguments)

    def audit(event, arguments):
        if event == "os.rename" and Path(arguments[1]).name == "runtime.json":
            os._exit(0)
        if event in {"os.rename", "os.remove", "os.link", "os.truncate"}:
            step()

    for name in "write", "create", "drop":
        setattr(Database, name, counted(getattr(Database, name)))
    os.fsync = counted(os.fsync)
    sys.addaudithook(audit)
    signal.alarm(DEADLINE_S)
    os.chdir(folder)
    with Path(f"{folder}.out").open("a", buffering=1) as sys.stdout:
        return main(words)


def is_killed(folder, words, writes=0):
    """Return whether a run has reached that write; it must not fail otherwise."""
    if not (child := os.fork()):
        os._exit(run(folder, words, writes))
    code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    assert code in {0, -signal.SIGKILL}, (folder, code)
    return code != 0


def kill_at_each_write(folder, copies, *words):
    for writes in range(1, WRITES_MAX):
        copy = shutil.copytree(folder, Path(copies, str(writes)).resolve())
        own = [each.replace("{N}", str(writes)) for each in words]
        if not is_killed(copy, own, writes):
            return
        if words[:2] == ("node", "run"):
            assert not is_killed(copy, own)
    sys.exit(f"the command has over {WRITES_MAX} writes")


if __name__ == "__main__":
    kill_at_each_write(*sys.argv[1:])
