"""`InlineLane` against a relay that answers by a rule."""

import asyncio

import pytest

from luxrelay.bus import MsgHeader, NamespaceId, SigningKey, VerdictKind
from luxrelay.bus.answers import Head
from luxrelay.bus.verdict import Code
from luxrelay.client import PublisherConfig
from luxrelay.client.core.client import ClientCore
from luxrelay.client.core.lanes.inline import InlineLane, PlainRelay
from luxrelay.client.core.lanes.sender import SenderContext
from luxrelay.client.core.ports import LaneStatus, Limits
from luxrelay.client.core.relay_choice import RelayChoice
from luxrelay.client.io.runtime import AnyioRuntime
from luxrelay.client.state.recorder import Recorder
from luxrelay.sync.messages import PublishReceipt

NOW_MS = 1_764_000_000_000
STORED = PublishReceipt(verdict=VerdictKind.ACCEPT, code=Code.OK, stored=True)
TOO_OLD = PublishReceipt(verdict=VerdictKind.IGNORE, code=Code.TIMESTAMP_INVALID)


class Relay(PlainRelay):
    """Answers each header by a rule, and keeps those that it has stored."""

    def __init__(self, rule, head=None):
        self._rule, self._head, self.stored = rule, head or {}, []

    async def limits(self):
        return Limits()

    async def lane_status(self, parent, lane):
        head = self._head | ({"latest_seq": self.stored[-1].seq} if self.stored else {})
        return LaneStatus(Head(namespace_id=lane, parent_id=parent, **head), (), bytes(32))

    async def submit(self, messages, _):
        headers = [MsgHeader.decode(each.header) for each in messages]
        receipts = list(map(self._rule, headers))
        self.stored += [x for x, receipt in zip(headers, receipts, strict=True) if receipt.stored]
        return receipts


def settled(relay, count, clock_ms=lambda: NOW_MS):
    """Return the header of so many messages, and their receipt or the one that held them up."""
    config = PublisherConfig(clock_ms=clock_ms, remember=False)
    sender = SenderContext(key=SigningKey.generate(), config=config, recorder=Recorder)
    core = ClientCore(AnyioRuntime(), RelayChoice([relay], ["relay"]))
    lane = InlineLane(core, sender, "", NamespaceId(bytes(19) + b"\1"))
    queued = [lane.add(b"x") for _ in range(count)]
    refusal = None
    with asyncio.Runner() as runner:
        while refusal is None and not all(each.outcome for each in queued):
            refusal = runner.run(lane.send())
    return [
        (each.header and MsgHeader.decode(each.header), each.receipt if each.outcome else refusal)
        for each in queued
    ]


@pytest.mark.parametrize(
    ("held_ms", "skew_ms", "stored"),
    [(40_000, 0, 3), (0, 60_000, 0), (40_000, 60_000, 0)],
    ids=["held by the relay", "a clock that is wrong", "both"],
)
def test_what_grew_old_while_the_relay_held_it_is_signed_again(held_ms, skew_ms, stored) -> None:
    """A time that is refused when it is fresh is our clock's, and is not tried again."""
    now_ms = [NOW_MS]

    def rule(header):
        now_ms[0] = NOW_MS + held_ms
        return TOO_OLD if now_ms[0] + skew_ms - header.timestamp > 30_000 else STORED

    relay = Relay(rule)
    sent = settled(relay, 3, clock_ms=lambda: now_ms[0])

    assert sum(receipt.stored for _, receipt in sent) == stored
    assert [each.seq for each in relay.stored] == list(range(1, stored + 1))


def test_a_clock_that_is_set_back_between_two_runs_does_not_show() -> None:
    """The second goes on behind the relay's head, in sequence and in time (J1)."""
    head = {"latest_seq": 1, "latest_timestamp": NOW_MS + 20_000}
    ((header, _),) = settled(Relay(lambda _: STORED, head), 1)

    assert (header.seq, header.timestamp) == (2, NOW_MS + 20_000)


def test_a_relay_that_stores_nothing_ends_the_call_with_its_receipt() -> None:
    full = PublishReceipt(verdict=VerdictKind.IGNORE, code=Code.STORE_FULL, reason="full")

    assert [receipt.reason for _, receipt in settled(Relay(lambda _: full), 3)] == ["full"] * 3
