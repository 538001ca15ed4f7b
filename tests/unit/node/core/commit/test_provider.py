"""Lifetimes and limits around a provider, on an injected clock."""

import re
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from luxrelay.bus import VerdictKind
from luxrelay.errors import ConfigError
from luxrelay.gossip import MessageType, RelayMessage, Validate
from luxrelay.node.core.provider import lookups
from luxrelay.node.core.provider.checks import AwaitingProvider
from luxrelay.node.core.provider.config import ProviderConfig
from luxrelay.node.core.provider.lookups import Lookups, ProviderAnswer, Question
from luxrelay.node.mesh.gossip import held
from luxrelay.node.parts import provider_loading as _provider_loading
from luxrelay.testing.messages import signing_key

YES, NO = ProviderAnswer(1), ProviderAnswer(-1)


class Source:
    """One method with one call at a time, which hangs while ``open`` is cleared."""

    def __init__(self) -> None:
        """Start at time 0."""
        self.now, self.asked = 0.0, list[object]()
        self.open, self.ended = threading.Event(), threading.Semaphore(0)
        self.open.set()
        self.lookups = Lookups(ProviderConfig(calls_max=1), lambda: self.now, self.ended.release)

    def get(
        self, key: object, result: ProviderAnswer | None = YES, **more: float
    ) -> ProviderAnswer | None:
        """Ask without waiting; a call fails if ``result`` is None."""

        def ask() -> ProviderAnswer:
            self.asked.append(key)
            self.open.wait(60)
            if result is None:
                raise OSError("chain down")
            return result

        return self.lookups.get(Question(key, ask, YES.__eq__, **more))

    def finish(self, calls: int = 1) -> None:
        """Let so many calls end."""
        self.open.set()
        for _ in range(calls):
            assert self.ended.acquire(timeout=60)


@pytest.fixture
def source() -> Iterator[Source]:
    """One that has said yes to alice."""
    made = Source()
    assert made.get("alice") is None
    made.finish()
    yield made
    made.open.set()


def test_a_yes_is_refreshed_while_it_serves_and_can_be_revoked(source: Source) -> None:
    """The no then lasts two seconds, and longer for history."""
    source.now = 29
    assert (source.get("alice", NO), source.asked) == (YES, ["alice"])
    source.now = 30
    assert source.get("alice", NO) == YES
    source.finish()
    assert source.get("alice") == NO
    source.open.clear()
    source.now = 32
    assert (source.get("alice"), source.get("alice", history=True)) == (None, NO)


def test_a_yes_ends_during_an_outage_except_for_older_messages(source: Source) -> None:
    """The failure is reported until a call succeeds, and is not retried at once."""
    source.now = 61
    assert source.get("alice", None) is None
    source.finish()
    assert (source.get("alice"), source.get("alice", age_s=2)) == (None, YES)
    assert re.fullmatch(r"OSError at test_provider.py:\d+", source.lookups.failure())
    assert len(source.asked) == 2
    source.now = 62
    source.get("alice")
    source.finish()
    assert (source.get("alice"), source.lookups.failure()) == (YES, "")


def test_calls_that_hang_take_a_bounded_number_of_threads(source: Source) -> None:
    """Their late answers count."""
    source.open.clear()
    for key in range(9):
        source.get(key)
        source.now += 5
    assert "4 calls have not returned" in source.lookups.failure()
    source.finish(9)
    assert source.get(0) == YES


def test_new_keys_do_not_displace_a_known_sender(
    source: Source, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its refresh goes first, and its answer stays."""
    monkeypatch.setattr(lookups, "QUEUED_MAX", 4)
    monkeypatch.setattr(lookups, "ANSWERS_MAX", 2)
    source.open.clear()
    source.now = 30
    for key in range(9):
        source.get(key, NO)
    source.get("alice")
    assert source.lookups.outcomes()["dropped"] == 4
    source.finish(6)
    assert source.asked == ["alice", 0, "alice", 1, 2, 3, 4]
    assert [source.get(key) for key in ("alice", 4, 0)] == [YES, NO, None]


@pytest.mark.parametrize(("size", "kept"), [(1, held.HELD_MAX), (held.HELD_BYTES_MAX // 16, 16)])
def test_held_gossip_is_bounded(size: int, kept: int) -> None:
    """In number, bytes and time."""
    now_ms = 0
    queue = held.HeldGossip(signing_key(), lambda: now_ms)
    message = RelayMessage(type=MessageType.HEADER, topic="t", payload=b"x")
    item = Validate(token=1, peer=b"p", topic="t", message=message, data=bytes(size))
    queue.add([item] * (kept + 1), [AwaitingProvider(VerdictKind.IGNORE)] * (kept + 1))
    queue.release(pytest.fail)
    assert queue.count == kept
    now_ms = 30_001
    queue.release(pytest.fail)
    assert queue.count == 0


def test_an_installed_entry_point_loads_within_a_deadline(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only the methods that it has are offered."""
    (info := tmp_path / "gate-1.dist-info").mkdir()
    (info / "METADATA").write_text("Name: gate\nVersion: 1\n")
    (info / "entry_points.txt").write_text("[luxrelay.providers]\ngate = only_gate:Gate\n")
    (tmp_path / "only_gate.py").write_text(
        "import threading\nready = threading.Event()\n"
        "class Gate:\n    holds = max\n    def __init__(self, folder): ready.wait(60)\n"
    )
    monkeypatch.syspath_prepend(tmp_path)
    config, module = ProviderConfig(entry_point="gate"), __import__("only_gate")
    with monkeypatch.context() as patch:
        patch.setattr(_provider_loading, "LOAD_TIMEOUT_S", 0.01)
        with pytest.raises(ConfigError, match="did not return"):
            _provider_loading.load_provider(config)
    module.ready.set()
    assert list(_provider_loading.load_provider(config).lookups) == ["holds"]
