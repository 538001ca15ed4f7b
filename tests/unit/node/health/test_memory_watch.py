"""A relay warns before its memory is full, and its default limits follow from that memory."""

import platform
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
import trio

from luxrelay.base.os import memory
from luxrelay.errors import ConfigError
from luxrelay.node.config.loading import parse_config
from luxrelay.node.health.memory import MemoryStats, MemoryWatch
from luxrelay.node.parts.store import store_config_of

MIB = 1024 * 1024


def limits(folder, more=""):
    config = parse_config(f'node.data_dir = "data"\n{more}', source="relay.toml", base=folder)
    store = store_config_of(config)
    caches = store.hot_bytes_max, store.write_buffer_bytes, store.block_cache_bytes
    return store.namespaces_max, [each // MIB for each in caches]


@pytest.mark.parametrize(
    ("limit_mib", "expected"),
    [
        (65_536, (100_000, [128, 64, 64])),
        (2048, (100_000, [128, 64, 64])),
        (1024, (49_152, [64, 32, 32])),
        (256, (1_000, [16, 8, 8])),
    ],
)
def test_the_defaults_fit_the_memory(tmp_path, monkeypatch, limit_mib, expected):
    monkeypatch.setattr(memory, "limit_bytes", lambda: limit_mib * MIB)
    assert limits(tmp_path) == expected
    assert limits(tmp_path, 'node.memory_bytes_max = "1TiB"') == expected

    monkeypatch.setattr(memory, "limit_bytes", lambda: 2**50)
    assert limits(tmp_path, f'node.memory_bytes_max = "{limit_mib}MiB"') == expected


def test_an_operator_s_limits_stay(tmp_path, monkeypatch):
    monkeypatch.setattr(memory, "limit_bytes", lambda: 512 * MIB)
    given = 'store.lanes_max = 100000\nstore.hot_bytes_max = "128MiB"'
    assert limits(tmp_path, given) == (100_000, [128, 16, 16])


def test_a_limit_without_its_unit_is_refused(tmp_path):
    with pytest.raises(ConfigError, match="memory_bytes_max = 4096 is too little"):
        limits(tmp_path, "node.memory_bytes_max = 4096")


def test_it_warns_then_refuses_and_follows_a_raised_limit(monkeypatch, eventually):
    now = {"used": 0, "limit": 1000}
    monkeypatch.setattr(memory, "used_bytes", lambda: now["used"] * MIB)
    monkeypatch.setattr(memory, "limit_bytes", lambda: now["limit"] * MIB)
    monkeypatch.setattr("luxrelay.node.health.memory.LOOK_S", 0.001)
    watch = MemoryWatch(0)

    def is_measured():
        return watch.stats == MemoryStats(
            used_bytes=now["used"] * MIB, limit_bytes=now["limit"] * MIB
        )

    async def after(**changes):
        now.update(changes)
        await trio.to_thread.run_sync(eventually, is_measured)
        return [(each.check, each.failing) for each in watch.problems()]

    async def main():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(watch.keep)
            assert await after(used=749) == []
            assert await after(used=750) == [("memory", False)]
            assert await after(used=899) == [("memory", False)]
            assert await after(used=900) == [("memory-full", False)]
            assert "90 % of its 1,000 MiB" in watch.problems()[0].text
            assert await after(limit=2000) == []
            nursery.cancel_scope.cancel()

    trio.run(main)


def test_the_heap_is_trimmed_above_its_peak_or_when_memory_is_short(monkeypatch):
    now = {"live": 200, "freed": 0}
    monkeypatch.setattr(memory, "used_bytes", lambda: sum(now.values()) * MIB)
    monkeypatch.setattr(memory, "limit_bytes", lambda: 400 * MIB)
    monkeypatch.setattr(memory, "trim_heap", lambda: now.update(freed=0))
    watch = MemoryWatch(0)

    def used_with(live, freed):
        now.update(live=live, freed=freed)
        watch.look()
        return watch.stats.used_bytes // MIB

    assert [used_with(200, 15), used_with(200, 16), used_with(100, 115)] == [215, 200, 215]
    assert [used_with(100, 116), used_with(380, 0), used_with(200, 180)] == [100, 380, 200]


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="only glibc is trimmed")
def test_what_a_thread_has_freed_between_live_blocks_returns_to_the_system():
    watch = MemoryWatch(0)
    with ThreadPoolExecutor(1) as thread:
        blocks = thread.submit(lambda: [b"x" * size for size in [100_000, 1000] * 1000]).result()
    del blocks[::2]
    before = memory.used_bytes()
    watch.look()
    assert watch.stats.used_bytes < before - 64 * MIB


BUFFERS_IN_TURN = """
import resource
from concurrent.futures import ThreadPoolExecutor
from luxrelay.base.os.memory import share_heap

def fill():
    blocks = [b"x" * 2**20 for _ in range(32)]

share_heap()
threads = [ThreadPoolExecutor(1) for _ in range(6)]
before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
for each in threads:
    each.submit(fill).result()
print((resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before) * resource.getpagesize())
"""


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="only glibc is tuned")
def test_threads_that_fill_a_buffer_in_turn_use_the_same_pages():
    touched_bytes = int(subprocess.check_output([sys.executable, "-c", BUFFERS_IN_TURN]))
    assert touched_bytes < 2 * 32 * MIB


def test_a_relay_warns_when_other_processes_have_taken_the_machines_memory(monkeypatch):
    monkeypatch.setattr(memory, "limit_bytes", lambda: 3000 * MIB)
    monkeypatch.setattr(memory, "used_bytes", lambda: 900 * MIB)
    monkeypatch.setattr(memory, "available_bytes", lambda: 200 * MIB)

    (problem,) = MemoryWatch(0).problems()

    assert "81 % of its 1,100 MiB" in repr(problem)


@pytest.mark.parametrize(("limit", "share"), [(384, 48), (4096, 512), (65_536, 512)])
def test_readers_get_an_eighth_by_default(tmp_path, monkeypatch, limit, share):
    monkeypatch.setattr(memory, "limit_bytes", lambda: limit * MIB)
    config = parse_config('node.data_dir = "data"', source="relay.toml", base=tmp_path)

    assert config.gateway.answers_bytes_max == share * MIB


def test_the_available_memory_is_the_kernels_estimate(tmp_path):
    (tmp_path / "proc").mkdir()
    (tmp_path / "proc/meminfo").write_text("MemFree:  100 kB\nMemAvailable:    2048 kB\n")

    assert memory.available_bytes(tmp_path) == 2 * MIB
