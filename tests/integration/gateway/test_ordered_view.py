"""The ordered view of a validator, at the doors: the next message, or nothing (H16, H18)."""

import json
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest
from plain_stream import Subscribe, subscribe

from luxrelay.bus import Code, NamespaceId, SigningKey
from luxrelay.cli.main import main
from luxrelay.client import Gap, LaneSigner, Message, Outgoing, Refused, Waiting
from luxrelay.sync.following import (
    Followed,
    FollowedRefused,
    FollowedWaiting,
    SubscribeWanted,
)
from luxrelay.sync.messages import WireMessage

from .conftest import PARENT, RunningGateway, now_ms
from .test_subscribe_grpc import served

pytestmark = pytest.mark.slow
Shown = tuple[str, int, int]


class Writer:
    """Signs messages of one lane in any order and with any time."""

    def __init__(self) -> None:
        self.key = SigningKey.generate()
        self.began = now_ms()
        self.lane = NamespaceId(LaneSigner(self.key, PARENT).namespace_id)

    def message(self, seq: int, ms: int = 0) -> Outgoing:
        """Return the message of a sequence, so many milliseconds after the first."""
        signer = LaneSigner(self.key, PARENT, next_seq=seq)
        return signer.sign(b"%d" % seq, self.began + ms)


@pytest.fixture
def writer() -> Writer:
    """A writer with a lane of its own."""
    return Writer()


def bring(stand: RunningGateway, *messages: Outgoing) -> None:
    """Store messages as history, which takes timestamps that go back."""
    verdicts = stand.ingest.history(PARENT, [WireMessage(m.header, m.blob) for m in messages])
    assert all(verdict.accepted for verdict in verdicts), verdicts


def ws(stand: RunningGateway, lane: NamespaceId, **more: Any) -> Iterator[Shown]:
    """Yield what an ordered view tells over WebSocket."""
    wanted = Subscribe(namespaces=[lane], lanes=False, ordered=True, gap_wait_ms=0, **more)
    with stand.client() as client:
        for event in subscribe(client, wanted):
            match event:
                case Message(header=header):
                    yield "message", header.seq, header.seq
                case Refused(_, seq, _, code, _):
                    yield "refused", seq, code
                case Waiting(_, first, last):
                    yield "waiting", first, last
                case Gap(_, first, last, reason):
                    yield reason, first, last


def grpc(stand: RunningGateway, lane: NamespaceId) -> Iterator[Shown]:
    """Yield the same over gRPC."""
    wanted = SubscribeWanted(namespaces=[lane], lanes=False, ordered=True, gap_wait_ms=0)
    with served(stand) as client, closing(client.subscribe(wanted)) as events:
        for event in events:
            match event:
                case Followed(message):
                    yield "message", message.seq, message.seq
                case FollowedRefused(_, seq, _, code, _):
                    yield "refused", seq, code
                case FollowedWaiting(_, first, last):
                    yield "waiting", first, last


DOORS = pytest.mark.parametrize("door", [ws, grpc], ids=["WebSocket", "gRPC"])


@DOORS
def test_no_hole_is_passed(stand: RunningGateway, writer: Writer, door: Any) -> None:
    """The view waits for what is missing, and goes on in order when it comes (11-14, 11-47)."""
    stand.publish([writer.message(1), writer.message(4)])
    told = door(stand, writer.lane)

    assert [next(told), next(told)] == [("message", 1, 1), ("waiting", 2, 3)]
    stand.publish([writer.message(3), writer.message(2), writer.message(5)])
    assert [next(told) for _ in range(4)] == [("message", n, n) for n in (2, 3, 4, 5)]
    told.close()


@DOORS
def test_a_timestamp_that_goes_back_ends_the_order(
    stand: RunningGateway, writer: Writer, door: Any
) -> None:
    """It is told with its code, and nothing behind it: a validator would not have taken it."""
    bring(stand, writer.message(1, ms=0), writer.message(2, ms=-5), writer.message(3, ms=1))
    told = door(stand, writer.lane)

    assert [next(told) for _ in range(3)] == [
        ("message", 1, 1),
        ("refused", 2, Code.TIMESTAMP_INVALID),
        ("waiting", 2, 2),
    ]
    told.close()


def test_a_view_that_begins_in_the_middle_knows_the_time_before(
    stand: RunningGateway, writer: Writer
) -> None:
    """The first message is compared with the one at the position, which is not told."""
    bring(stand, writer.message(1, ms=0), writer.message(2, ms=-5))
    told = ws(stand, writer.lane, after=1)

    assert next(told) == ("refused", 2, Code.TIMESTAMP_INVALID)
    told.close()


def test_a_policy_that_is_not_in_force_is_refused(stand: RunningGateway, writer: Writer) -> None:
    """What the store holds from before a change of its configuration is judged by today's."""
    stand.publish([writer.message(1)])
    before, stand.validator._policies = stand.validator._policies, {PARENT: frozenset({b"\1" * 32})}
    try:
        told = ws(stand, writer.lane)
        assert next(told) == ("refused", 1, Code.POLICY_VIOLATION)
        told.close()
    finally:
        stand.validator._policies = before


def test_the_command_shows_it(
    stand: RunningGateway, writer: Writer, capsys: pytest.CaptureFixture[str]
) -> None:
    """`luxrelay sub --ordered --json`: messages, and what is refused, a line each."""
    bring(stand, writer.message(1, ms=0), writer.message(2, ms=-5))

    code = main(
        ["sub", "--gateway", f"http://{stand.address}", "--namespace", writer.lane.hex(),
         "--ordered", "--json", "--count", "1"]
    )  # fmt: skip

    assert code == 0
    lines = [json.loads(line) for line in capsys.readouterr().out.splitlines()]
    assert [line["header"]["seq"] for line in lines if "header" in line] == [1]
