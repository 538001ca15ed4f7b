"""A member of a group whose relay delivers packs whole, in virtual time."""

import trio

from luxrelay.bus.records.pack import pack, record_id

from .test_core import take, virtual
from .test_moving import members, message, put
from .virtual import MemoryRelay


async def member_with_a_pack():
    put(relays := [MemoryRelay()], whole := message(pack([(b"%d" % n, b"") for n in range(3)])))
    (member,) = await members(relays, 1)
    return relays[0], member, whole.header.content_id


async def reported(relay, name):
    await trio.sleep(0.1)
    return [frame[name] for frame in relay.frames if name in frame]


@virtual
async def test_the_records_run_in_turn_and_only_the_last_acknowledges_the_pack():
    relay, member, pack_id = await member_with_a_pack()
    for index in range(3):
        job = await take(member)
        assert (job.payload, job.header.content_id) == (b"%d" % index, record_id(pack_id, index))
        assert await reported(relay, "ack") == []
    member.handled()
    assert await reported(relay, "ack") == [[pack_id.hex()]]
    assert await reported(relay, "records") == []


@virtual
async def test_a_failure_ends_the_pack_and_names_the_record():
    relay, member, pack_id = await member_with_a_pack()
    await take(member)
    await take(member)
    member.nak(1.0)
    error = "record 1 failed, and no later one of its pack ran"
    assert await reported(relay, "errors") == [{pack_id.hex(): error}]
    assert ((await take(member)).index, await reported(relay, "ack")) == (0, [])
