"""One record of a pack is erased at every relay, and each goes on serving the others."""

import json
import shutil
import time
from itertools import islice

import pytest
from clusters import Cluster
from forked import run_command
from packed import id_of, payloads_of, signed_pack
from tests.integration.client.test_records import event_stream

from luxrelay import Client, Last, connect
from luxrelay.bus import MsgHeader, SigningKey, topic_namespace
from luxrelay.client import Gap, LaneSigner, Query
from luxrelay.sync import RelaySyncClient
from luxrelay.sync.following import Followed, SubscribeWanted

from .test_erasure_spreads import SECRET, confirmed, data, erase, files_with_secret, relays
from .test_patterns_carried import ROOM, WAIT_S

__all__ = ["relays"]
pytestmark = pytest.mark.slow


@pytest.fixture
def signer():
    return LaneSigner(SigningKey.generate(), topic_namespace(ROOM))


def publish(relays, number, *messages):
    with relays.relay(number).client() as raw:
        assert all(each.stored for each in raw.publish(messages))


def plain(signer, payload):
    return signer.sign(payload, time.time_ns() // 1_000_000)


def served(relays, number, signer):
    """Return the payloads of a lane, which must be the same over HTTP and gRPC."""
    lane = signer.namespace_id
    with relays.relay(number).client() as raw, RelaySyncClient(relays.at(number).sync) as sync:
        page = raw.messages(Query(namespace_id=lane))
        over_http = [y for x in page for y in payloads_of(x.header, x.blob, x.excerpt)]
        wire = [
            (MsgHeader.decode(x.header), x.blob, x.excerpt) for x in sync.sync_page(lane).messages
        ]
    return over_http if over_http == [y for x in wire for y in payloads_of(*x)] else None


@pytest.mark.long
def test_a_record_goes_alone_and_readers_get_an_erased_gap(relays, signer):
    relays.start(1, 2, 3)
    first, records = plain(signer, b"first"), signed_pack(signer, b"a", SECRET, b"c")
    publish(relays, 1, first, records, plain(signer, b"last"))
    relays.wait_until_all_hold(3)

    assert "is the id of a pack" in erase(relays, "--message", id_of(records), "--yes").stderr
    preview = erase(relays, "--message", id_of(records, 0), "--dry-run")
    assert f"record 0 ({id_of(records, 0)}): b'a'" in preview.stderr
    done = confirmed(relays, "--message", id_of(records, 1))
    assert (done["records"], done["messages"], files_with_secret(relays)) == (1, 0, [])

    publish(relays, 2, records)
    for number in relays.numbers:
        assert served(relays, number, signer) == [b"first", b"a", b"c", b"last"]
    assert files_with_secret(relays) == []
    told = []
    with Client(relays.relay(2)) as client, client.subscribe(ROOM, on_event=told.append) as reader:
        read = [reader.receive(WAIT_S) for _ in range(4)]
        page = client.history(ROOM)
        assert [each.payload for each in page] == [b"first", b"a", b"c", b"last"]
        assert client.subscribe(ROOM, start=Last(2)).receive(WAIT_S).payload == b"c"
    ordered = []
    gateways = [relays.at(each).gateway for each in relays.numbers]
    with (
        Client(connect(gateways, relays.token)) as client,
        client.subscribe(ROOM, ordered=True, on_event=ordered.append) as reader,
    ):
        assert [reader.receive(WAIT_S).payload for _ in read] == [x.payload for x in read]
    streamed = event_stream(relays.relay(2), f"topic={ROOM}")
    assert [x.get("index") for x in streamed if x["type"] == "message"] == [None, 0, 2, None]
    assert [x["records"] for x in streamed if x["type"] == "gap"] == [[1]]
    for events in page.gaps, told, ordered:
        gaps = [each for each in events if isinstance(each, Gap)]
        assert [(x.first, x.final, x.erased, x.records) for x in gaps] == [(2, True, True, (1,))]
    assert [each.payload for each in read] == [b"first", b"a", b"c", b"last"]
    assert read[2].header.content_id.hex() == id_of(records, 2)
    with RelaySyncClient(relays.at(2).sync) as sync:
        events = sync.subscribe(SubscribeWanted(namespaces=[signer.parent], after=0))
        followed = list(islice((x.message for x in events if isinstance(x, Followed)), 3))
    assert [bool(each.excerpt) for each in followed] == [False, True, False]

    unsigned = signed_pack(signer, SECRET, b"along", twice=False)
    publish(relays, 1, unsigned)
    which = "--message", id_of(unsigned, 0)
    assert "no valid second signature" in erase(relays, *which, "--yes").stderr
    assert confirmed(relays, *which, "--whole-pack")["packedRecords"] == 2
    assert served(relays, 3, signer) == [b"first", b"a", b"c", b"last"]


def test_a_job_in_a_pack_takes_only_its_own_dead_letter_along(relays, eventually):
    jobs, letters = "/fleet/jobs", "/fleet/jobs/dead-letters"
    relays.start(1, 2, 3)
    relays.publish(1, [jobs], b"plain")
    signer = LaneSigner(SigningKey.generate(), topic_namespace(jobs))
    publish(relays, 1, records := signed_pack(signer, SECRET, b"other"))
    with Client(relays.relay(1)) as client:
        with client.subscribe(jobs, group="g") as given:
            for _ in range(3):
                given.receive(WAIT_S).reject("no")
            eventually(lambda: len(list(client.history(letters))) == 3, WAIT_S)

        (letter,) = (each for each in client.history(letters) if SECRET in each.payload)
        refused = erase(relays, "--message", letter.header.content_id.hex(), "--yes")
        assert f"add --message {id_of(records, 0)}" in refused.stderr
        done = confirmed(relays, "--message", id_of(records, 0))

        assert (done["records"], done["deadLetters"], files_with_secret(relays)) == (1, 1, [])
        assert len(list(client.history(letters))) == 2
        with client.subscribe(jobs, group="later") as given:
            assert {given.receive(WAIT_S).payload for _ in range(2)} == {b"plain", b"other"}


@pytest.mark.long
@pytest.mark.parametrize("padding", [0, 100_000])
def test_the_rest_reaches_a_relay_that_was_away_is_wiped_or_is_restored(
    relays, signer, eventually, tmp_path, padding
):
    relays.start(1, 2, 3)
    relays.kill(3)
    kept = b"kept" + bytes(padding)
    publish(relays, 1, records := signed_pack(signer, SECRET, kept, b"second"))
    eventually(lambda: served(relays, 2, signer) == [SECRET, kept, b"second"], WAIT_S)
    assert run_command("store", "export", data(relays, 2), "--out", tmp_path / "whole").stderr

    assert erase(relays, "--message", id_of(records, 0), "--yes", "--wait-s", 0).returncode == 1
    eventually(lambda: served(relays, 2, signer) == [kept, b"second"], WAIT_S)
    relays.start(3)
    eventually(lambda: served(relays, 3, signer) == [kept, b"second"], WAIT_S)
    confirmed(relays, "--message", id_of(records, 2))
    run_command("store", "export", data(relays, 1), "--out", tmp_path / "rest")

    relays.destroy(2)
    relays.start(2)
    eventually(lambda: served(relays, 2, signer) == [kept], WAIT_S)
    eventually(lambda: "refill" not in str(relays.status(2)["problems"]), WAIT_S)

    # A header that came without its blob, and a backup from before and from after.
    header_only = json.loads((tmp_path / "whole").read_text().splitlines()[-1]) | {"blob": None}
    (tmp_path / "bare").write_text(json.dumps(header_only))
    for number, backup in enumerate(["bare", "whole", "rest"], 1):
        relays.stop(number)
        shutil.rmtree(data(relays, number) / "store")
        done = run_command("store", "import", data(relays, number), tmp_path / backup)
        assert "1 messages stored" in done.stdout, done.stderr
        assert files_with_secret(relays) == []
        Cluster.start(relays, number)
        eventually(lambda x=number: served(relays, x, signer) == [kept], WAIT_S)


def test_no_option_for_one_id_widens_another(relays, signer):
    relays.start(1, 2, 3)
    publish(relays, 1, records := signed_pack(signer, b"a", SECRET, b"c"))
    both = "--message", id_of(records, 1), "--message", "ab" * 32

    error = erase(relays, *both, "--yes").stderr.splitlines()[-1]
    assert ("add --allow-unmatched" in error, "pack" in error) == (True, False)
    for words in both, (*both[:2], "--allow-unmatched"):
        assert "leave it out" in erase(relays, *words, "--whole-pack", "--yes").stderr
    done = confirmed(relays, *both, "--allow-unmatched")

    assert (done["records"], done["unmatched"], files_with_secret(relays)) == (1, ["ab" * 32], [])
    assert served(relays, 2, signer) == [b"a", b"c"]


@pytest.mark.long
def test_a_pack_that_only_goes_whole_waits_for_the_operator(relays, signer, eventually):
    relays.start(1, 2, 3)
    unsigned = signed_pack(signer, SECRET, b"other", twice=False)
    whole = "--message", id_of(unsigned), "--whole-pack"

    def is_asked_for():
        done = erase(relays, "--wait-s", 0)
        return done.returncode == 1 and done.stdout.count(" ".join(whole)) == 3

    confirmed(relays, "--message", id_of(unsigned, 0), "--allow-unmatched")
    publish(relays, 1, unsigned)
    eventually(is_asked_for, WAIT_S)
    relays.stop(1)
    relays.start(1)
    eventually(is_asked_for, WAIT_S)
    assert served(relays, 1, signer) == [SECRET, b"other"]

    assert confirmed(relays, *whole)["packedRecords"] == 2
    assert files_with_secret(relays) == []


@pytest.mark.long
def test_both_packs_of_a_contested_slot_keep_their_other_records(relays, eventually, tmp_path):
    key = SigningKey.generate()
    signers = [LaneSigner(key, topic_namespace(ROOM)) for _ in range(2)]
    rivals = [signed_pack(x, y, SECRET) for x, y in zip(signers, (b"a", b"b"), strict=True)]
    relays.start(1, 2, 3)
    relays.kill(3)
    relays.kill(2)
    publish(relays, 1, rivals[0])
    relays.kill(1)
    Cluster.start(relays, 2)
    publish(relays, 2, rivals[1], plain(signers[1], b"last"))
    relays.start(1, 3)

    def history(number):
        with Client(relays.relay(number)) as client:
            return sorted(each.payload for each in client.history(ROOM))

    eventually(lambda: all(len(history(each)) == 5 for each in relays.numbers), WAIT_S)
    for each in rivals:
        confirmed(relays, "--message", id_of(each, 1))
    relays.destroy(3)
    relays.start(3)
    eventually(lambda: history(1) == history(3) == [b"a", b"b", b"last"], WAIT_S)
    assert files_with_secret(relays) == []

    for numbers in ([3], [3, 1, 2]):
        told, position = [], tmp_path / f"position-{len(numbers)}"
        with Client(connect([relays.at(x).gateway for x in numbers], relays.token)) as client:
            with client.subscribe(ROOM, on_event=told.append, position=position) as reader:
                read = [reader.receive(WAIT_S) for _ in range(3)]
                assert reader.receive(0.2) is None
            with client.subscribe(ROOM, on_event=told.append, position=position) as reader:
                assert reader.receive(1) is None
            page = client.history(ROOM)
        assert sorted(each.payload for each in read) == [b"a", b"b", b"last"]
        assert all(SECRET not in each.proof() for each in read)
        for gaps in (page.gaps, [each for each in told if isinstance(each, Gap)]):
            assert [(x.first, x.records, x.erased) for x in gaps] == [(1, (1,), True)] * 2
