"""The archive and the Spark source obey the relays' erasure orders."""

from random import Random

import pytest
from bare_relay import KEY, SIGNED_MS, bare_relay, header_of, lane_of
from planned_stream import PlannedStream

from luxrelay import DeadLetter
from luxrelay.archive import ArchiveReader, audit, erase, ingest
from luxrelay.archive.upkeep.verification import verify
from luxrelay.bus import NamespaceId, SigningKey, topic_namespace
from luxrelay.bus._erasure import Order, OrderScope
from luxrelay.errors import ArchiveArgumentError, ArchiveError

ROOM, PURGED = "/chat/1/room", "/chat/1/purged"
LETTERS = NamespaceId(b"d" * 20)
SECRET = b"the secret"
OPERATOR = SigningKey.generate()


def obey(relay, *orders):
    relay.store.eraser.enforce(orders)
    relay.store.eraser.sweep(orders)


def letter(topic, seq):
    header = header_of(lane_of(topic), seq, SECRET)
    fields = {"group": "g", "attempts": 1, "reason": "reject"}
    return DeadLetter(topic=topic, header=header, payload=SECRET, **fields).encode()


def test_a_stream_passes_erasures_if_it_may_and_still_stops_at_a_loss(tmp_path):
    with bare_relay(tmp_path / "relay") as relay:
        options = {"relays": relay.address, "topics": ROOM, "rows": "messages"}
        relay.publish([ROOM], 1)
        (strict := PlannedStream(options)).run()
        passing = PlannedStream(options | {"passErasures": "true"}, strict.offset)
        relay.publish([ROOM], 2, 3)
        obey(relay, Order(OrderScope.TOPIC, topic_namespace(ROOM), SIGNED_MS))
        relay.wait(1)
        relay.publish([ROOM], 4)

        with pytest.raises(ArchiveError, match="2 were erased"):
            strict.run()
        assert passing.run() == [(4, "hello")]

        relay.publish([ROOM], 5)
        relay.store.expire(relay.now_ms + 2 * relay.store.config.cold_store_ttl_ms)
        relay.wait(1)
        relay.publish([ROOM], 6)
        with pytest.raises(ArchiveError, match="deleted from the relays"):
            passing.run()


@pytest.mark.spark
@pytest.mark.slow
@pytest.mark.long
def test_orders_erase_messages_and_dead_letters_and_nothing_is_missed_or_fetched(spark, tmp_path):
    out, file = tmp_path / "archive", tmp_path / "erasures.jsonl"
    orders = [
        Order(OrderScope.MESSAGE, header_of(lane_of(ROOM), 2, SECRET).message_id, SIGNED_MS),
        Order(OrderScope.TOPIC, topic_namespace(PURGED), SIGNED_MS),
    ]
    file.write_bytes(b"".join(each.signed(OPERATOR).encode() + b"\n" for each in orders))
    with bare_relay(tmp_path / "relay") as relay:
        options = {"relays": [relay.address], "out": out}
        relay.publish([ROOM], 1, 3)
        relay.publish([ROOM], 2, payload=SECRET)
        relay.publish([PURGED], 1, payload=SECRET)
        relay.put(LETTERS, 1, letter(ROOM, 2))
        ingest(spark, **options, derived=False)
        with pytest.raises(ArchiveArgumentError, match="no given signer"):
            erase(spark, out=out, orders=file, signers=[KEY.public_field])

        done = erase(spark, out=out, orders=file, signers=[OPERATOR.public_field])

        assert (done.messages, done.others) == (3, 3)
        # The relay has not obeyed yet, and serves more that the orders cover.
        relay.publish([PURGED], 2, payload=SECRET)
        relay.put(LETTERS, 2, letter(PURGED, 2))
        ingest(spark, **options, derived=False)
        assert not verify(ArchiveReader(out), relays=options["relays"], rng=Random(1)).wrong
        relay.publish([PURGED], 3, payload=SECRET)
        obey(relay, *orders)
        relay.wait(1)
        relay.publish([PURGED], 4)
        ingest(spark, **options, derived=False)

        rows = ArchiveReader(out).rows(["seq", "blob"]).to_pylist()
        assert sorted((x["seq"], x["blob"]) for x in rows) == [(n, b"hello") for n in (1, 3, 4)]
        assert audit(spark, **options).gaps == ()
