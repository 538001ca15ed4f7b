"""`archive prove`, `verify` and the independent program, on honest and changed files."""

import json
import re
import runpy
import shlex
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from archives import archive_of
from deltalake import DeltaTable
from hypothesis import given
from hypothesis import strategies as st

from luxrelay.bus import MsgHeader, SignatureScheme, SigningKey, lane, topic_namespace
from luxrelay.bus.header import sha3_commitment
from luxrelay.bus.inclusion import InclusionProof, MessageProof
from luxrelay.bus.records.envelope import MessageEnvelope, wrap
from luxrelay.bus.records.excerpt import sign_pack
from luxrelay.bus.records.pack import encode_attributes, pack, record_id
from luxrelay.cli.main import main
from luxrelay.client import LaneSigner
from luxrelay.errors import ProofError
from luxrelay.spark.rows.rules import ArchiveRules
from luxrelay.sync.messages import WireMessage

ROOT = Path(__file__).resolve().parents[3]
SAMPLE = ROOT / "examples" / "proof.json"
INDEPENDENT = runpy.run_path(str(ROOT / "examples" / "verify_proof.py"))["main"]
TOPIC, NOW = "/chat/1/room", 1_798_113_600_000
Run = Callable[..., str]


@pytest.fixture
def run(capsys: pytest.CaptureFixture[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Run:
    """Runs a command in an empty folder; returns its output, or its error."""
    monkeypatch.chdir(tmp_path)

    def command(*words: str, code: int = 0) -> str:
        capsys.readouterr()
        assert main(words) == code
        return capsys.readouterr()[code]

    return command


def archived(
    count: int, scheme: SignatureScheme = SignatureScheme.ED25519, bound: str = "", **more: Any
) -> list[str]:
    """Write an archive of one lane and return its content ids."""
    signer = LaneSigner(SigningKey.generate(scheme), topic_namespace(TOPIC), bound_network=bound)
    signed = [signer.sign(b"line %d" % number, NOW + number) for number in range(count)]
    archive_of(
        Path("archive"),
        [WireMessage(each.header, each.blob, NOW, NOW + 1) for each in signed],
        parents={signer.namespace_id: signer.parent},
        rules=ArchiveRules(network=bound or None),
        **more,
    )
    return [MsgHeader.decode(each.header).content_id.hex() for each in signed]


@pytest.mark.parametrize("count", [1, 6])
def test_the_page_proves_every_message_of_a_day(run: Run, count: int) -> None:
    """The root comes from the table, not from the file."""
    archived(count)
    run("archive", "name", "--topic", TOPIC)
    page = (ROOT / "docs/how-to/prove-a-message.md").read_text()
    query, prove, verify = re.findall(r"^ {4}luxrelay ([^>\n]*)", page, re.MULTILINE)
    root = DeltaTable("archive/roots").to_pyarrow_dataset().to_table()["root"][0].as_py().hex()
    messages = json.loads(run(*shlex.split(query)))["messages"]

    assert len(messages) == count
    for number, each in enumerate(messages):
        Path("proof.json").write_text(run(*prove.replace("CONTENT_ID", each["contentId"]).split()))
        said = run(*verify.replace("ROOT", root).split())
        assert all(part in said for part in (f"'line {number}'", TOPIC, "equals --root", "a:1"))
        INDEPENDENT("proof.json", root)


def test_the_page_shows_what_verify_prints(run: Run) -> None:
    """Without a root it says that none was compared."""
    said = run("verify", str(SAMPLE))

    assert "NOT COMPARED" in said
    assert "\n".join(said.splitlines()[:4]) in (ROOT / "docs/how-to/prove-a-message.md").read_text()
    assert json.loads(run("verify", str(SAMPLE), "--json"))["rootCompared"] is False


def flipped(text: str, at: int) -> str:
    """Return hex with one bit changed."""
    data = bytearray.fromhex(text[2:])
    data[at] ^= 1
    return "0x" + data.hex()


def forgeries(good: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield the proof with one thing changed; of the header each byte up to its signature's end."""
    place, path = good["proof"], good["proof"]["path"]
    for at in (*range(141), *range(143, 207)):
        yield good | {"header": flipped(good["header"], at)}
    for change in ({"blob": flipped(good["blob"], 0)}, {"blob": "0x"}, {"topic": "/chat/1/other"}):
        yield good | change
    yield good | {"boundNetwork": "main"}
    changes = [{name: place[name] + by} for name in ("day", "count", "index") for by in (-1, 1)]
    changes += [{"path": each} for each in (path[1:], path[::-1], [*path, path[0]], [])]
    for change in (*changes, {"root": flipped(place["root"], 0)}):
        yield good | {"proof": place | change}


def test_no_changed_file_holds(run: Run) -> None:
    """For our command and for the independent program alike."""
    good = json.loads(SAMPLE.read_bytes())
    for forged in forgeries(good):
        Path("forged.json").write_text(json.dumps(forged))
        assert run("verify", "forged.json", code=1)
        with pytest.raises(SystemExit, match="does not hold"):
            INDEPENDENT("forged.json", good["proof"]["root"])
    assert "another root" in run("verify", str(SAMPLE), "--root", "00" * 32, code=1)
    assert "the sender is" in run("verify", str(SAMPLE), "--sender", "00" * 20, code=1)
    assert "cannot be read" in run("verify", "absent.json", code=1)


@given(
    st.sampled_from(
        ["format", "header", "blob", "topic", "boundNetwork", "proof", "receipts", "day", "count",
         "index", "path", "root"]
    ),
    st.recursive(
        st.none() | st.booleans() | st.integers() | st.text() | st.binary().map(bytes.hex),
        lambda inner: st.lists(inner) | st.dictionaries(st.just("relay"), inner),
        max_leaves=4,
    ),
)  # fmt: skip
def test_any_member_raises_the_one_error(name: str, value: object) -> None:
    """Whatever stands in a file."""
    proof = json.loads(SAMPLE.read_bytes())
    (proof if name in proof else proof["proof"])[name] = value
    with suppress(ProofError):
        MessageProof.decode(json.dumps(proof).encode()).check()


@pytest.mark.parametrize("scheme", [SignatureScheme.SECP256K1, SignatureScheme.ML_DSA_65])
def test_other_schemes_in_a_bound_network(run: Run, scheme: SignatureScheme) -> None:
    """No file is written that would not hold."""
    (content,) = archived(1, scheme, "closed")
    assert "--bound" in run("archive", "prove", content, code=1)

    made = run("archive", "prove", content, "--bound", "--network", "closed", "--without-payload")

    Path("proof.json").write_text(made)
    assert re.search(r"network closed.*left out", run("verify", "proof.json"), re.DOTALL)


def test_what_cannot_be_proven_says_why(run: Run) -> None:
    """An unknown id, and a day that no run has sealed."""
    (content,) = archived(1, roots=False)

    assert "no root yet" in run("archive", "prove", content, code=1)
    assert "no such message" in run("archive", "prove", "00" * 32, code=1)


def test_the_proof_of_a_record_shows_no_other(run: Run) -> None:
    key, namespace = SigningKey.generate(), topic_namespace(TOPIC)
    rows = [(b"order %03d" % n, encode_attributes({"n": str(n)})) for n in range(130)]
    blob = sign_pack(pack(rows), key, namespace=namespace, seq=1, timestamp=NOW, seed=bytes(32))
    fields = {"namespace_id": namespace, "seq": 1, "timestamp": NOW, "policy_hash": bytes(32)}
    header = key.sign_header(
        MsgHeader(**fields, blob_commitment=sha3_commitment(blob), blob_len=len(blob))
    )
    place = InclusionProof(namespace=namespace, day=NOW // 86_400_000, count=1, index=0, path=())
    root = place.root(1, header.content_id)
    whole = MessageProof(header=header, blob=blob, topic=TOPIC, inclusion=place, root=root)
    file = whole.of_record(blob, 70).encode()
    Path("proof.json").write_bytes(file)

    assert file.count(b"order ".hex().encode()) == 1
    said = run("verify", "proof.json", "--root", root.hex())
    assert all(part in said for part in ("'order 070'", '"n": "70"', "71 of 130 in a pack"))
    shown = json.loads(run("verify", "proof.json", "--json"))
    assert shown["contentId"] == "0x" + record_id(header.content_id, 70).hex()
    assert (shown["payload"], shown["attributes"]) == ("0x" + b"order 070".hex(), {"n": "70"})
    assert "9 bytes" in said
    INDEPENDENT("proof.json", root.hex())
    Path("proof.json").write_bytes(file.replace(b"r 070".hex().encode(), b"r 071".hex().encode()))
    assert "has not signed" in run("verify", "proof.json", code=1)
    with pytest.raises(SystemExit, match="signature of the records"):
        INDEPENDENT("proof.json", root.hex())
    with pytest.raises(ProofError, match="whole"):
        whole.of_record(pack(rows), 70)


def test_verify_shows_the_key_the_id_and_the_bare_payload(run) -> None:
    key = SigningKey.from_seed(SignatureScheme.ED25519, bytes(32))
    blob = wrap(b"shipped", MessageEnvelope(id="7", key="order-1"))
    namespace = lane(topic_namespace(TOPIC), key.public_field)
    fields = {"namespace_id": namespace, "seq": 1, "timestamp": NOW, "policy_hash": bytes(32)}
    header = key.sign_header(
        MsgHeader(**fields, blob_commitment=sha3_commitment(blob), blob_len=len(blob))
    )
    shown = []
    for held in blob, None:
        Path("proof.json").write_bytes(MessageProof(header=header, blob=held, topic=TOPIC).encode())
        found = json.loads(run("verify", "proof.json", "--json"))
        shown.append([found[name] for name in ("key", "id", "deleted", "payload")])
    assert shown == [["order-1", "7", False, "0x" + b"shipped".hex()], [None] * 4]
