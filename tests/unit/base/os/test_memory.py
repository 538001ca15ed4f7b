"""The limit is the least that any cgroup or the machine sets, and the use is the process's own."""

import mmap
import sys

import pytest

from luxrelay.base.os import memory

MIB = 1024 * 1024
UNLIMITED_V1 = 9223372036854771712


def system(root, cgroups, files):
    (root / "proc/self").mkdir(parents=True)
    (root / "proc/self/cgroup").write_text(cgroups)
    for name, value in files.items():
        path = root / "sys/fs/cgroup" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f"{value}\n")
    return root


@pytest.mark.parametrize(
    ("cgroups", "files"),
    [
        pytest.param(
            "0::/system.slice/luxrelay.service\n",
            {
                "system.slice/luxrelay.service/memory.max": 300 * MIB,
                "system.slice/memory.max": "max",
            },
            id="systemd",
        ),
        pytest.param(
            "0::/pod/relay\n",
            {"pod/relay/memory.max": 400 * MIB, "pod/memory.max": 300 * MIB},
            id="a lower limit above",
        ),
        pytest.param("0::/\n", {"memory.max": 300 * MIB}, id="a container"),
        pytest.param(
            "0::/relay\n",
            {"relay/memory.max": 400 * MIB, "relay/memory.high": 300 * MIB, "memory.high": "max"},
            id="throttled before it is killed",
        ),
        pytest.param(
            "5:cpu,cpuacct:/docker/a\n4:memory:/docker/a\n0::/\n",
            {"memory/memory.limit_in_bytes": 300 * MIB},
            id="a container under v1",
        ),
    ],
)
def test_the_limit_of_a_cgroup(tmp_path, cgroups, files):
    assert memory.limit_bytes(system(tmp_path, cgroups, files)) == 300 * MIB


def test_without_a_limit_it_is_the_machine_s_memory(tmp_path):
    machine_bytes = memory.limit_bytes(tmp_path)
    files = {"memory/memory.limit_in_bytes": UNLIMITED_V1, "other/memory.max": MIB}

    assert 100 * MIB < machine_bytes < UNLIMITED_V1
    assert memory.limit_bytes(system(tmp_path, "4:memory:/\n0::/\n", files)) == machine_bytes


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells")
def test_written_pages_count_and_those_of_a_file_do_not(tmp_path):
    size = 64 * MIB
    with (tmp_path / "file").open("w+b") as file:
        file.truncate(size)
        before = memory.used_bytes()
        with mmap.mmap(file.fileno(), size, access=mmap.ACCESS_READ) as mapped:
            assert mapped.find(b"x") == -1
            assert memory.used_bytes() - before < size // 2
    held = b"x" * size
    assert memory.used_bytes() - before > len(held) // 2
