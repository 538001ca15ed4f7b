"""What `node erase` confirms is gone, and it says what is not."""

import json
import shutil
import time

import pytest
from forked import run_command
from old_retries import retry_of

from luxrelay import Client
from luxrelay.bus import MsgHeader, SigningKey, topic_namespace
from luxrelay.cli.erase import local as _node_erase
from luxrelay.cli.main import main
from luxrelay.cli.options.running_relay import status_of
from luxrelay.client import LaneSigner
from luxrelay.node.erasure import preview as _erase_preview

from .test_erasure_spreads import SECRET, confirmed, data, erase, files_with_secret
from .test_patterns_carried import ROOM, WAIT_S, Relays

pytestmark = pytest.mark.slow
JOBS = "/fleet/jobs"


@pytest.fixture
def relays(tmp_path, eventually):
    made = Relays(tmp_path / "cluster", 2, eventually)
    yield made
    made.close()


def warnings(relays, number):
    return [x["text"] for x in relays.status(number)["problems"] if x["check"] == "erasure"]


def payloads(relays, number, topic=ROOM):
    with Client(relays.relay(number)) as client:
        return [each.payload for each in client.history(topic)]


def import_ahead(relays, key, count):
    """Store messages that a clock has dated a day ahead; return the id of the first."""
    now_ms, topic = time.time_ns() // 10**6, topic_namespace(ROOM)
    signer, file = LaneSigner(key, topic), relays.folder / "ahead.jsonl"
    headers = [signer.sign(SECRET, now_ms + 86_400_000).header for _ in range(count)]
    line = {"blob": SECRET.hex(), "parentId": topic.hex(), "receivedAt": now_ms}
    file.write_text("\n".join(json.dumps(line | {"header": each.hex()}) for each in headers))
    assert run_command("store", "import", data(relays, 1), file).returncode == 0
    return MsgHeader.decode(headers[0]).content_id.hex()


@pytest.mark.long
def test_what_is_dated_ahead_goes_and_new_messages_still_pass(relays, monkeypatch, eventually):
    keys = [SigningKey.generate() for _ in range(3)]
    first, *_ = [import_ahead(relays, key, n) for key, n in zip(keys, (1, 2, 3), strict=True)]
    sender = "--sender", keys[1].public_field.hex()
    # The second relay has no message yet, so the orders that are given there know no date.
    for words in (("--message", first), sender):
        erase(relays, *words, "--yes", "--allow-unmatched", number=2)
    relays.start(1, 2)

    eventually(lambda: relays.holds(1) == 5, WAIT_S)
    eventually(lambda: "in the future" in erase(relays, "--wait-s", 0, number=2).stdout, WAIT_S)
    assert confirmed(relays, *sender)["messages"] == 2
    monkeypatch.setattr(_erase_preview, "SINGLE_ORDERS_MAX", 2)
    config, key = relays.folder / "relay-1" / "relay.toml", relays.folder / "erase.key"
    words = "node", "erase", "--config", config, "--key", key, "--topic", ROOM, "--yes"
    main([*map(str, words), "--wait-s", "0"])
    eventually(lambda: relays.holds(1) == 1 and warnings(relays, 1), WAIT_S)
    assert erase(relays, "--wait-s", 0).returncode == 1
    assert confirmed(relays, "--topic", ROOM)["messages"] == 1

    assert files_with_secret(relays) == []
    relays.publish(1, [ROOM], b"new", replicas=2)
    assert payloads(relays, 2) == [b"new"]


@pytest.mark.long
def test_a_bad_line_is_never_confirmed_and_stops_only_an_import(relays, eventually, tmp_path):
    relays.start(1, 2)
    relays.publish(1, [ROOM], SECRET, replicas=2)
    run_command("store", "export", data(relays, 2), "--out", tmp_path / "export")
    confirmed(relays, "--topic", ROOM)
    file = data(relays, 2) / "erasures.jsonl"
    whole = file.read_bytes()

    file.write_bytes(whole + b"no order\n")

    eventually(lambda: "line 2 of erasures.jsonl" in erase(relays, "--wait-s", 0).stdout, WAIT_S)
    assert [erase(relays, "--wait-s", 0, number=n).returncode for n in (1, 2)] == [1, 1]
    eventually(lambda: warnings(relays, 2), WAIT_S)
    assert relays.status(2)["ready"]
    file.write_bytes(whole.decode().encode("utf-16"))
    confirmed(relays)

    (tmp_path / "new").mkdir()
    (tmp_path / "new" / "erasures.jsonl").write_bytes(whole[:-20])
    done = run_command("store", "import", tmp_path / "new", tmp_path / "export")
    assert (done.returncode, "erasures.jsonl:1" in done.stderr) == (1, True)
    assert not (tmp_path / "new" / "store").exists()


@pytest.mark.long
def test_a_leaked_key_is_retired(relays, tmp_path, eventually):
    relays.start(1, 2)
    relays.publish(1, [ROOM], SECRET, replicas=2)
    relays.publish(1, [JOBS], b"wanted", replicas=2)
    run_command("store", "export", data(relays, 2), "--out", tmp_path / "export")
    relays.stop(2)
    shutil.copytree(data(relays, 2), tmp_path / "backup")
    relays.start(2)
    confirmed(relays, "--topic", ROOM)
    confirmed(relays, "--topic", JOBS)  # by the thief
    (old,), key = relays.status(1)["erasure"]["keys"], relays.folder / "erase.key"
    leaked = key.rename(tmp_path / "leaked.key")
    new = json.loads(run_command("keys", "new", key, "--json").stdout)["senderPubKey"]
    assert "still lists" in erase(relays, "--retire", old, "--yes").stderr
    relays.edit(old, new)
    for number in (1, 2):
        relays.stop(number)
        relays.start(number)
    eventually(lambda: any("restored store" in each for each in warnings(relays, 1)), WAIT_S)
    genuine, forged = json.loads(erase(relays, "--retire", old, "--dry-run").stdout)["kept"]

    done = confirmed(relays, "--retire", old, "--drop", forged)

    assert (done["kept"], done["dropped"]) == ([genuine], [forged])
    assert "retired" in erase(relays, "--topic", JOBS, "--yes", "--key", leaked).stderr
    # This relay knows neither the former key nor any order.
    relays.destroy(2)
    shutil.copytree(tmp_path / "backup", data(relays, 2))
    relays.start(2)
    confirmed(relays)
    assert (files_with_secret(relays), payloads(relays, 2, JOBS)) == ([], [b"wanted"])
    eventually(lambda: warnings(relays, 1) == warnings(relays, 2) == [], WAIT_S)
    (tmp_path / "new").mkdir()
    shutil.copy(data(relays, 1) / "erasures.jsonl", tmp_path / "new")
    done = run_command("store", "import", tmp_path / "new", tmp_path / "export", "--json")
    assert json.loads(done.stdout)["stored"] == 1


@pytest.mark.long
def test_a_retry_of_the_last_release_goes_with_its_sender_and_an_unmarked_copy_is_named(
    relays, eventually
):
    relays.start(1, 2)
    with Client(relays.relay(1), replicas=2) as customer, Client(relays.relay(1)) as worker:
        job = customer.publish(JOBS, SECRET).content_id.hex()
        with worker.subscribe(JOBS, group="g") as jobs:
            jobs.receive(WAIT_S).reject("no")
            eventually(lambda: payloads(relays, 1, f"{JOBS}/dead-letters"), WAIT_S)
            (letter,) = worker.history(f"{JOBS}/dead-letters")
            worker._call(worker._inner._publish_blob, JOBS, retry_of(letter))
            jobs.receive(WAIT_S).reject("no")
            eventually(lambda: len(payloads(relays, 1, f"{JOBS}/dead-letters")) == 2, WAIT_S)
        copies = [*worker.history(f"{JOBS}/dead-letters"), *worker.history(JOBS)]
        for name in {each.header.content_id.hex() for each in copies}:
            done = json.loads(erase(relays, "--message", name, "--dry-run").stdout)
            assert (done["originals"], done["samePayload"]) == ([job] * (name != job), [])
        unmarked = worker.publish(JOBS, SECRET).content_id.hex()

        assert unmarked in erase(relays, "--sender", customer.sender, "--yes").stderr
        done = confirmed(relays, "--sender", customer.sender, "--keep-copies")

    counts = done["messages"], done["retries"], done["deadLetters"]
    assert (counts, done["samePayload"]) == ((2, 1, 2), [unmarked])
    # An archive that has never had the retry explains its hole by this slot.
    lines = (data(relays, 1) / "erasures.jsonl").read_text().splitlines()
    (retry,) = (x.header for x in copies[2:] if x.header.content_id.hex() != job)
    assert [x["slot"] for x in map(json.loads, lines) if "slot" in x] == [retry.message_id.hex()]
    confirmed(relays, "--message", unmarked)
    assert files_with_secret(relays) == []


def test_an_order_that_would_miss_is_not_given(relays, eventually):
    """Neither a wrong target nor a dead letter alone; a right order can be repeated."""
    relays.start(1, 2)
    with Client(relays.relay(1)) as client, client.subscribe(JOBS, group="g") as jobs:
        job = client.publish(JOBS, SECRET).content_id.hex()
        jobs.receive(WAIT_S).reject("no")
        (letter,) = eventually(lambda: client.history(f"{JOBS}/dead-letters").messages, WAIT_S)
    misses = {
        ("--topic", JOBS, "--topic", JOBS[:-1]): "--allow-unmatched",
        ("--sender", "ab" * 20): "--allow-unmatched",
        ("--message", letter.header.content_id.hex()): f"--message {job}",
    }
    for words, remedy in misses.items():
        done = erase(relays, *words, "--yes")
        assert (done.returncode, json.loads(done.stdout)["confirmed"]) == (1, False)
        assert remedy in done.stderr
    assert relays.status(1)["erasure"]["orders"] == 0

    assert [confirmed(relays, "--message", job)["messages"] for _ in range(2)] == [1, 0]
    assert files_with_secret(relays) == []


def test_an_order_by_a_clock_that_is_behind_its_only_peer_is_not_confirmed(
    relays, monkeypatch, capsys
):
    def behind(folder):
        status = status_of(folder)
        status["network_health"]["clock"] |= {"state": "off", "offset_ms": -600_000}
        return status

    relays.start(1, 2)
    monkeypatch.setattr(_node_erase, "status_of", behind)
    config, key = relays.folder / "relay-1" / "relay.toml", relays.folder / "erase.key"
    words = "node", "erase", "--config", config, "--key", key, "--topic", ROOM, "--yes"
    assert main([*map(str, words), "--allow-unmatched"]) == 1
    assert "600 s behind" in capsys.readouterr().out


def test_a_connected_relay_that_is_not_listed_is_named(relays, eventually):
    relays.edit(r"(?ms)^peers = \[.*?\]\n", "", 1)
    relays.edit(r"\[gossip\]", "[gossip]\nopen = true", 1)
    relays.start(1, 2)
    eventually(lambda: relays.status(1)["peers"], WAIT_S)

    done = confirmed(relays, "--topic", ROOM, "--allow-unmatched")

    assert (len(done["relays"]), done["notAsked"]) == (1, [relays.at(2).peer_id])
    text = run_command("node", "erase", "--config", relays.folder / "relay-1" / "relay.toml").stdout
    assert f"{relays.at(2).peer_id}: not asked" in text
    assert "all relays have confirmed" not in text
