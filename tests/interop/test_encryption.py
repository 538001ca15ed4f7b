"""Go's standard library opens the vectors of encrypted topics, and what our sender encrypts."""

import json
import subprocess
from pathlib import Path

import pytest

from luxrelay.base.parsing.wire import to_hex
from luxrelay.bus import SigningKey
from luxrelay.bus.encryption.keyring import Keyring
from luxrelay.bus.encryption.records import RecordEncryptor
from luxrelay.bus.records.fields import encode_fields

ROOT = Path(__file__).resolve().parents[2]
PROGRAM = ROOT / ".make" / "interop-encryption"
pytestmark = pytest.mark.interop
CASES = {
    f"{path.stem}: {case['name']}": case
    for path in sorted((ROOT / "vectors/encryption").glob("*.json"))
    for case in json.loads(path.read_text(encoding="utf-8"))["cases"]
}


def opened(given):
    data = json.dumps(given).encode()
    done = subprocess.run([PROGRAM], input=data, capture_output=True, timeout=60, check=True)
    return json.loads(done.stdout)


@pytest.mark.parametrize("name", CASES)
def test_go_agrees_with_a_vector(name):
    expected = CASES[name]["expect"]
    if expected.get("reason") in {"removed", "not_listed"}:
        expected = expected | {"reason": "no reader"}

    assert opened(CASES[name]["given"]) == expected


def test_go_opens_what_a_sender_has_encrypted():
    topic, sender, reader = b"t" * 20, b"s" * 20, SigningKey.generate()
    keyring = Keyring.make(topic, [b"1" * 32, b"2" * 32], {reader.public_field: 1})
    texts = [b"order %d" % number for number in range(300)]
    cells = [encode_fields({"a": "é"}, key="o-7")] * len(texts)

    payloads, cells = RecordEncryptor(keyring.public_key, topic, sender).encrypt((texts, cells))

    given = {"topic": topic, "sender": sender, "keyring": keyring.encode()}
    given |= {"readerSeed": reader.seed, "payload": payloads[-1], "cell": cells[-1]}
    found = opened({name: to_hex(value) for name, value in given.items()})
    assert (found["payload"], found["attributes"]) == (to_hex(texts[-1]), [["a", "é"]])
