"""A member of a group beside a relay that forges jobs or states false heads, in virtual time."""

from dataclasses import dataclass, field, replace

import pytest
import trio

from luxrelay.bus.records.pack import pack
from luxrelay.client.wire.groups import JobDelivered
from luxrelay.errors import ClientRefusedError, ClientRemoteError

from .test_core import TOPIC, reading, take, virtual
from .test_moving import FAILOVER_S, at, count, members, message, put
from .virtual import MemoryRelay, opened


@dataclass(eq=False)
class Liar(MemoryRelay):
    """Edits the jobs that it delivers, and lists ``claimed`` messages that it does not give."""

    edit: object = lambda job: job
    fetched: bytes | None = None
    claimed: list = field(default_factory=list)

    async def open_stream(self, request):
        stream = await super().open_stream(request)
        news = stream.news
        stream.news = lambda: [JobDelivered(self.edit(each.message), 1) for each in news()]
        return stream

    async def blob(self, _commitment):
        if self.fetched is None:
            raise ClientRefusedError("no such blob")
        return self.fetched

    async def page(self, query):
        page = await super().page(query)
        return replace(page, messages=[x for x in page.messages if x not in self.claimed])


def fails_verification(_job):
    raise ClientRemoteError("a blob does not match its header's commitment")


FORGERIES = {
    "altered": {"edit": fails_verification},
    "another topic": {"edit": lambda _: message(b"foreign", "/core/1/other")},
    "payload removed": {"edit": lambda job: replace(job, blob=None)},
    "fetched payload altered": {"edit": lambda job: replace(job, blob=None), "fetched": b"false"},
}


@pytest.mark.parametrize("lie", FORGERIES)
@virtual
async def test_a_member_leaves_a_relay_that_forges_and_stays_away(lie, caplog):
    relays = [Liar(**FORGERIES[lie]), Liar(fetched=b"job")]
    put(relays, message(b"job"))
    (member,) = await members(relays, 1)
    assert (await take(member, FAILOVER_S)).payload == b"job"
    assert await take(member, 20 * FAILOVER_S) is None
    assert at(relays, "join") == [0, 1]
    assert "relay relay-0: " in caplog.text


@virtual
async def test_a_member_outlasts_a_forger_while_the_other_relay_is_down():
    relays = [Liar(edit=fails_verification), MemoryRelay(up=False)]
    put(relays, message(b"job"))
    (member,) = await members(relays, 1)
    assert await take(member, 4 * FAILOVER_S) is None
    assert count(relays[0], "join") <= 6
    relays[1].up = True
    assert (await take(member, 2 * FAILOVER_S)).payload == b"job"


@virtual
async def test_a_forgery_of_the_only_relay_is_an_error():
    put(relays := [Liar(edit=fails_verification)], message())
    (member,) = await members(relays, 1)
    with pytest.raises(ClientRemoteError, match="commitment"):
        await take(member)


@virtual
async def test_false_heads_neither_draw_a_member_in_nor_keep_it_busy():
    claimed = [message() for _ in range(200)]
    relays = [MemoryRelay(), Liar(claimed, claimed=claimed)]
    await members(relays, 1)
    await trio.sleep(10 * FAILOVER_S)
    assert at(relays, "join") == [0]
    assert 0 < count(relays[1], "page") <= 8


@virtual
async def test_false_heads_neither_hold_a_member_nor_bring_it_back():
    claimed = [message()]
    liar, honest = relays = [Liar([*claimed], claimed=claimed), MemoryRelay()]
    put([honest], job := message(b"job"))
    await members(relays, 1)
    await trio.sleep(4 * FAILOVER_S)
    assert at(relays, "join") == [0, 1]
    liar.log.append(job)
    liar.claimed.append(job)
    await trio.sleep(6 * FAILOVER_S)
    assert at(relays, "join") == [0, 1]


@virtual
async def test_idle_members_share_the_clients_witness_and_ask_for_no_heads():
    own, witness = relays = [MemoryRelay(pushes_heads=True) for _ in range(2)]
    core, _ = await opened(*relays)
    members = [await reading(core, TOPIC, group=name) for name in ("billing", "shipping")]
    await trio.sleep(10 * FAILOVER_S)
    asked = {name for relay in relays for name, _ in relay.calls}
    assert asked <= {"limits", "impairments", "join", "watch"}
    put([witness], message(b"job"))
    assert (await take(members[0], 4 * FAILOVER_S)).payload == b"job"
    assert count(own, "head") > 0


@virtual
async def test_a_record_that_its_pack_lacks_is_a_forgery():
    class Relay(MemoryRelay):
        async def open_stream(self, request):
            stream = await super().open_stream(request)
            news = stream.news
            stream.news = lambda: [JobDelivered(each.message, 1, [2]) for each in news()]
            return stream

    put(relays := [Relay()], message(pack([(b"a", b""), (b"b", b"")])))
    (member,) = await members(relays, 1)
    with pytest.raises(ClientRemoteError, match="no record of its message"):
        await take(member)
