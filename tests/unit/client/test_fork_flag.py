"""A forked child never sees its parent's flag, whoever has forked it."""

import subprocess
import sys

import pytest

PROGRAM = """
import ctypes, os, sys
from luxrelay.client.blocking.fork_flag import fork_flag

sys.platform = sys.argv[1]
flag = fork_flag()
assert not flag[0]
flag[0] = 1
if not (child := ctypes.PyDLL(None).fork()):  # no hook of Python runs
    inherited, flag[0] = flag[0], 1
    os._exit(inherited or not flag[0])
assert flag[0]
sys.exit(os.waitpid(child, 0)[1] != 0)
"""


@pytest.mark.parametrize("platform", [sys.platform, "another"])
def test_a_fork_by_c_code_clears_the_flag_of_the_child_alone(platform):
    subprocess.run([sys.executable, "-c", PROGRAM, platform], check=True, timeout=60)
