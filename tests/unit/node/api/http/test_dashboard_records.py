"""What the dashboard gets of stored messages, and its count of open dead letters."""

import re
from dataclasses import replace

import pytest

from luxrelay.bus import MsgHeader, SigningKey, topic_namespace
from luxrelay.bus.encryption.error_text import encrypt_error
from luxrelay.bus.encryption.keys import public_key_of
from luxrelay.bus.encryption.records import RecordEncryptor
from luxrelay.bus.records.announcement import ACCEPT_PARAMETER
from luxrelay.bus.records.dead_letter import DeadLetter
from luxrelay.bus.records.envelope import MessageEnvelope, unwrap, wrap
from luxrelay.bus.records.pack import pack
from luxrelay.client import LaneSigner
from luxrelay.node.api.http.dashboard import letters
from luxrelay.node.api.http.dashboard.letters import OpenLetters
from luxrelay.node.api.http.dashboard.live import PAGE_FILES, page_file
from luxrelay.node.api.http.dashboard.records import newest_first, record_json
from luxrelay.node.core.groups.values import RetriedRange
from luxrelay.node.store import IncomingMessage, RelayStore

NOW = 1_800_000_000_000
ORDERS, LETTERS = "/shop/1/orders", "/shop/1/orders/dead-letters"
GROUPS = [(ORDERS, "billing"), (ORDERS, "packers")]


def signed(blob, signer=None):
    signer = signer or LaneSigner(SigningKey.generate(), topic_namespace(ORDERS))
    return MsgHeader.decode(signer.sign(blob, NOW).header)


def shown(blob, kept_bytes=None, **limits):
    records = newest_first(signed(blob), blob[:kept_bytes], b"", "")
    return [record_json(each, **limits) for each in records]


def letter(group, payload=b"job"):
    fields = {"topic": ORDERS, "attempts": 2, "reason": "reject", "error": "no card"}
    return DeadLetter(group=group, header=signed(payload), payload=payload, **fields)


@pytest.mark.parametrize(
    "text", ["5\u00a0kg", "東京\u3000駅", "👩\u200d👧", "one\r\ntwo", "\x1b[31mred\x1b[0m", ""]
)
def test_ordinary_text_is_text(text):
    assert shown(text.encode()) == [{"bytes": len(text.encode()), "text": text}]


@pytest.mark.parametrize("data", ["08011203000007", "fffe", "61c3"])
def test_binary_data_is_hex(data):
    assert shown(bytes.fromhex(data)) == [{"bytes": len(data) // 2, "hex": data}]


def test_a_cut_is_marked_and_splits_no_letter():
    assert shown("ééé".encode(), bytes_max=3) == [{"bytes": 6, "text": "é", "isCut": True}]


def test_a_request_keeps_its_line_and_loses_its_envelope():
    line = b"REQ1 " + b"0" * 32 + b" 17\n"
    (record,) = shown(line + wrap(b"sum", MessageEnvelope({"a": "1"})))
    assert (record["text"], record["envelope"]["attributes"]) == (
        f"{line.decode()}sum",
        [["a", "1"]],
    )


@pytest.mark.parametrize(("kept_bytes", "is_cut"), [(None, False), (2_000, True)])
def test_a_dead_letter_shows_its_job(kept_bytes, is_cut):
    (record,) = shown(letter("billing", b"x" * 5_000).encode(), kept_bytes)
    assert (record["letter"]["group"], record["letter"]["cause"]) == ("billing", "no card")
    assert (set(record["text"]), record["bytes"], "isCut" in record) == ({"x"}, 5_000, is_cut)


def test_ciphertext_is_marked_and_not_shown():
    public_key, topic = public_key_of(bytes(range(32))), topic_namespace(ORDERS)
    encrypt = RecordEncryptor(public_key, topic, bytes(20)).encrypt_blob
    job = encrypt(wrap(b"order", MessageEnvelope(id="17")))
    request = encrypt(b"REQ1 " + b"0" * 32 + b" 17\n")
    error = encrypt_error(public_key, topic, bytes(32), "no card")
    failed = replace(letter("billing", job), error=error).encode()

    records = [shown(x)[0] for x in (job, request, b"REP1 a b ok\n" + encrypt(b""), failed)]

    assert all(each["isEncrypted"] and not {"text", "hex"} & each.keys() for each in records)
    assert records[0]["envelope"]["id"] == records[3]["envelope"]["id"] == "17"
    assert records[3]["letter"]["cause"] == "an encrypted error"


def test_a_forged_dead_letter_is_a_plain_payload():
    (record,) = shown(replace(letter("billing"), payload=b"another job").encode())
    assert "letter" not in record


def test_letters_are_counted_by_group_and_read_once(tmp_path, monkeypatch):
    monkeypatch.setattr(letters, "READ_MAX", 6)
    parent = topic_namespace(LETTERS)
    signer = LaneSigner(SigningKey.generate(), parent)
    blobs = [letter(name).encode() for name in ["billing", "packers"] * 4 + ["billing"]]
    messages = [
        IncomingMessage(header=signed(each, signer), blob=each, parent=parent, received_at=NOW)
        for each in (*blobs, b"no letter")
    ]
    with RelayStore.open(tmp_path / "store", now_ms=NOW) as store:
        store.put_many(messages, NOW)
        counter = OpenLetters(store)

        def count(*retried):
            ranges = [RetriedRange(parent, signer.namespace_id, *each, NOW) for each in retried]
            found = counter.count([LETTERS], GROUPS, ranges, NOW)[LETTERS]
            return [found.by_group[each] for each in GROUPS], found.unread

        assert count() == ([3, 3], 4)
        assert count() == ([5, 4], 0)
        monkeypatch.setattr(letters, "READ_MAX", 0)
        assert count((1, 1), (3, 3), (5, 5), (7, 7), (9, 9)) == ([0, 4], 0)
        assert count((1, 4), (3, 6)) == ([2, 1], 0)


def test_a_pack_inside_a_pack_is_not_expanded():
    inner = pack([(b"job", b"")] * 100)
    alone = letter("billing", inner).encode()

    assert len(shown(alone)) == 100
    assert [x["bytes"] for x in shown(pack([(alone, b"")] * 3))] == [len(unwrap(inner)[1])] * 3


def test_a_long_cause_is_not_repeated_for_each_job():
    failed = replace(letter("billing", pack([(b"job", b"")] * 2)), error="x" * 1000)

    assert [len(each["letter"]["cause"]) for each in shown(failed.encode())] == [600, 600]


def test_the_page_calls_the_relay_in_one_place_and_takes_the_newest_packs():
    scripts = {name: page_file(name).decode() for name, _ in PAGE_FILES.values()}
    calls = [name for name, x in scripts.items() for _ in re.finditer(r"fetch\(|WebSocket\(", x)]

    assert calls == ["api.js", "api.js"]
    assert f'; {ACCEPT_PARAMETER}"' in scripts["api.js"]
