"""A stream's account stays true when it restarts into changed conditions; needs no JVM."""

import grpc
import pytest
from planned_stream import PlannedStream, rows

from luxrelay.bus import topic_namespace
from luxrelay.errors import ArchiveError

from .test_source_absent_relays import (  # noqa: F401  clock is a fixture
    LENIENT,
    clock,
    publish_as_new_sender,
)
from .test_source_accounts import planned
from .test_source_beside_liar import (  # noqa: F401  world is a fixture
    EXPIRED,
    PATIENCE_MS,
    TTL_MS,
    A,
    B,
    said,
    world,
)

# ruff: noqa: F811
pytestmark = [pytest.mark.slow, pytest.mark.regression]


def without_topic_a(call):
    """Answer as a gateway does to a token that lacks the topic."""
    topic = topic_namespace(A)
    if topic in call.request.SerializeToString():
        call.error = grpc.StatusCode.PERMISSION_DENIED
    for heads in call.head_lists():
        for head in [each for each in heads if each.parent_id == topic]:
            head.Clear() if call.name == "GetNamespaceHead" else heads.remove(head)


@pytest.mark.parametrize("options", [{}, LENIENT], ids=str)
def test_what_expires_while_the_tokens_lack_its_topic_is_a_loss(world, tmp_path, options):
    (token := tmp_path / "token").write_text("a-token")
    with type(world.liar)(world.honest.address) as other:
        relays = f"{other.address},{world.liar.address}"
        stream = world.begun(relays=relays, subscribe=f"{A},{B}", tokenFile=token, **options)
        world.liar.lies = other.lies = [without_topic_a]
        for relay in world.relays:
            publish_as_new_sender(relay, 1)
        for seq in range(3, 9):
            world.publish(B, seq)
            assert stream.run() == said(B, seq)
            world.wait(TTL_MS - 60_000)
        world.liar.lies = other.lies = []

        if not options:
            with pytest.raises(ArchiveError, match="sequences 1 to 1"):
                stream.run()
            return
        assert (stream.run(), stream.status.lost) == ([], 1)


@pytest.mark.parametrize("options", [{}, LENIENT], ids=str)
def test_a_repeated_batch_does_not_wait_for_a_gap_that_it_had_given_up(world, options):
    stream = world.begun(**options)
    world.publish(A, 4)
    world.wait(PATIENCE_MS)
    assert stream.run() == said(A, 4)
    world.wait(EXPIRED)
    world.publish(B, 3)
    end = stream.plan()
    assert PlannedStream({}, end).status.lost == 1
    world.lie("unavailable")

    assert stream.replay(end) == said(B, 3)

    world.lie()
    world.wait(EXPIRED)
    assert (stream.run(), stream.status.missing, stream.status.lost) == ([], 0, 1)


def test_a_missed_period_has_a_start_while_a_relay_is_away(world):
    stream, began_ms = world.begun(**LENIENT), world.honest.now_ms
    world.lie("unavailable")
    world.publish(A, 3)
    published_ms = world.honest.now_ms
    reader, tasks = planned(stream)
    world.wait(EXPIRED)

    rows(reader, tasks)
    stream.run(reader=reader)

    assert began_ms - 2 * EXPIRED <= stream.status.missed[0] <= published_ms


def test_a_relay_that_ends_a_call_without_an_answer_stops_no_stream(world):
    stream = world.begun()
    world.liar.lies = [lambda call: [heads.__delitem__(slice(None)) for heads in call.head_lists()]]
    world.publish(A, 3)

    assert stream.run() == said(A, 3)
