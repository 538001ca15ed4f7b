"""archive query: questions to an archive from the command; it needs no Java."""

import importlib.util
import json
import shutil
import sys
from collections.abc import Callable
from pathlib import Path
from types import ModuleType

import pytest
from archives import archive_of
from enveloped_blobs import blobs, chat_row, pack_blobs, record_rows

from luxrelay.archive.query.reader import ArchiveReader
from luxrelay.bus import MsgHeader
from luxrelay.bus.inclusion import InclusionProof
from luxrelay.bus.records.envelope import MessageEnvelope, wrap
from luxrelay.cli.main import main
from luxrelay.sync.messages import WireMessage


def _load(name: str) -> ModuleType:
    path = Path(__file__).parents[2] / "archive" / f"{name}.py"
    spec = importlib.util.spec_from_file_location(f"archive_{name}", path)
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    sys.modules[spec.name] = module
    spec.loader.exec_module(module)
    return module


FORGE = _load("conftest")
NS = b"n" * 20
Messages = list[WireMessage]


@pytest.fixture(scope="module")
def archive(tmp_path_factory: pytest.TempPathFactory) -> tuple[str, Messages]:
    """An archive of five messages."""
    messages = [FORGE._forge(NS, seq, blob=b"line %d\x1b" % seq) for seq in range(1, 6)]
    path = archive_of(tmp_path_factory.mktemp("asked") / "archive", messages)
    return str(path), messages


Ask = Callable[..., dict[str, object]]


@pytest.fixture
def ask(archive: tuple[str, Messages], capsys: pytest.CaptureFixture[str]) -> Ask:
    """Ask by the command and return its JSON."""

    def run(*arguments: str) -> dict[str, object]:
        assert main(["archive", "query", "--out", archive[0], "--json", *arguments]) == 0
        answer: dict[str, object] = json.loads(capsys.readouterr().out)
        return answer

    return run


def test_pages_follow_one_another(ask: Ask, archive: tuple[str, Messages]) -> None:
    """NextCursor leads to the next page, and is empty at the end."""
    first = ask("--namespace", NS.hex(), "--limit", "3")
    rest = ask("--namespace", NS.hex(), "--limit", "3", "--cursor", str(first["nextCursor"]))

    headers = [each["header"] for page in (first, rest) for each in page["messages"]]  # type: ignore[attr-defined]
    assert headers == ["0x" + message.header.hex() for message in archive[1]]
    assert rest["nextCursor"] == ""


def test_a_proof_in_json_can_be_checked(ask: Ask) -> None:
    """A program needs nothing but the JSON and the root it trusts."""
    answer = ask("--namespace", NS.hex(), "--from-seq", "2", "--to-seq", "2", "--proof")
    (message,) = answer["messages"]  # type: ignore[misc]
    shown = message["proof"]  # type: ignore[index]

    proof = InclusionProof(
        namespace=NS,
        day=shown["day"],
        count=shown["count"],
        index=shown["index"],
        path=tuple(bytes.fromhex(node[2:]) for node in shown["path"]),
    )
    content = bytes.fromhex(message["contentId"][2:])  # type: ignore[index]
    assert proof.holds(2, content, bytes.fromhex(shown["root"][2:]))


def test_other_questions(ask: Ask, archive: tuple[str, Messages]) -> None:
    """By sender, blob, time, and SQL with bytes as hex and dates as text."""
    header = MsgHeader.decode(archive[1][0].header)
    stamp = str(header.timestamp)

    for question in (
        ("--sender", header.sender_address.hex(), "--to-ms", stamp),
        ("--blob", header.blob_commitment.hex()),
        ("--from-ms", stamp, "--to-ms", stamp),
        ("--namespace", NS.hex(), "--to-ms", stamp),
    ):
        (found,) = ask(*question)["messages"]  # type: ignore[misc]
        assert found["seq"] == 1, question  # type: ignore[index]
    rows = ask("--sql", "SELECT date, namespace_id FROM messages WHERE seq = 1")
    assert rows == [{"date": "2024-01-01", "namespace_id": "0x" + NS.hex()}]


def test_tables_for_people(
    archive: tuple[str, Messages], capsys: pytest.CaptureFixture[str]
) -> None:
    """Payloads cannot steer the terminal."""
    assert main(["archive", "query", "--out", archive[0], "--namespace", NS.hex()]) == 0
    shown = capsys.readouterr().out

    assert "line 1·" in shown
    assert main(["archive", "query", "--out", archive[0], "--sql", "SELECT 1 AS one"]) == 0
    assert capsys.readouterr().out.split() == ["one", "───", "1"]


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        ([], "these options cannot be combined"),
        (["--namespace", NS.hex(), "--sender", NS.hex()], "these options cannot be combined"),
        (["--namespace", "12"], "--namespace"),
        (["--sql", "DROP TABLE messages"], "only SELECT"),
        (["--namespace", NS.hex(), "--cursor", "00"], "cursor"),
    ],
)
def test_say_what_is_wrong(
    archive: tuple[str, Messages],
    arguments: list[str],
    said: str,
    capsys: pytest.CaptureFixture[str],
) -> None:
    """A clear error in one line, exit code 1."""
    assert main(["archive", "query", "--out", archive[0], *arguments]) == 1
    assert said in capsys.readouterr().err


def test_erasing_asks_twice(capsys: pytest.CaptureFixture[str]) -> None:
    """There is no way back, so --yes is asked for before anything starts."""
    assert main(["archive", "erase", "--namespace", NS.hex()]) == 1
    assert "--yes" in capsys.readouterr().err


def test_bound_networks_have_a_name(capsys: pytest.CaptureFixture[str]) -> None:
    """Mistakes are found before Spark starts."""
    assert main(["archive", "ingest", "--bound"]) == 1
    assert "--network" in capsys.readouterr().err
    assert main(["archive", "audit", "--spark", "nothing"]) == 1
    assert "KEY=VALUE" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("statement", "value", "cell"),
    [
        ("CAST(1.5 AS DECIMAL(10,2)) AS x", 1.5, "1.5"),
        ("CAST(7 AS DECIMAL(20,0)) AS x", 7, "7"),
        ("NULL AS x", None, "–"),
        ("CAST('NaN' AS DOUBLE) AS x", None, "–"),
        ("array_agg(blob_len) AS x FROM messages", [7] * 5, "[7, 7, 7, 7, 7]"),
        ("min(message_id) = max(message_id) AS x FROM messages", False, "no"),
        ("'1' || chr(27) || '[31m' AS x", "1\x1b[31m", "1·[31m"),
        ("DATE '2026-01-02' AS x", "2026-01-02", "2026-01-02"),
    ],
)
def test_values_of_sql_are_what_they_are(
    archive: tuple[str, Messages],
    capsys: pytest.CaptureFixture[str],
    statement: str,
    value: object,
    cell: str,
) -> None:
    """Parts of a number are not lost, nothing is null in JSON, and no value steers a terminal."""
    asked = ["archive", "query", "--out", archive[0], "--sql", f"SELECT {statement}"]

    assert main([*asked, "--json"]) == 0
    assert json.loads(capsys.readouterr().out) == [{"x": value}]
    assert main(asked) == 0
    assert capsys.readouterr().out.splitlines()[2].strip() == cell


def test_nested_bytes_of_sql_are_hex(ask: Ask) -> None:
    """In lists and in structures as well."""
    answer = ask("--sql", "SELECT array_agg(DISTINCT namespace_id) AS n FROM messages")

    assert answer == [{"n": ["0x" + NS.hex()]}]


@pytest.mark.parametrize("older", [False, True])
def test_chat_without_names(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], older: bool
) -> None:
    """Ids stand for names, also in an archive from before these tables."""
    out = archive_of(tmp_path, [FORGE._forge(NS, 1, blob=b"\xff"), FORGE._forge(NS, 2, blob=b"a")])
    for table in ("topics", "people", "runs", "erased_senders") if older else ():
        shutil.rmtree(out / table)
    sql = "-- own\nWITH own AS (SELECT * FROM chat) SELECT room, text FROM own ORDER BY seq"

    assert main(["archive", "query", "--out", str(out), "--json", f"--sql={sql}"]) == 0

    rows = json.loads(capsys.readouterr().out)
    assert rows == [{"room": NS.hex(), "text": text} for text in (None, "a")]


@pytest.mark.slow
def test_chat_reads_envelopes_as_a_client_does(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    messages = [FORGE._forge(NS, seq, blob=blob) for seq, blob in enumerate(blobs(), 1)]
    out = archive_of(tmp_path, messages)
    sql = "SELECT text, attributes, id, delay_s FROM chat ORDER BY seq"

    assert main(["archive", "query", "--out", str(out), "--json", f"--sql={sql}"]) == 0

    assert json.loads(capsys.readouterr().out) == list(map(chat_row, blobs()))
    where = "attributes['n1'] = 'ééé' AND id = 'ü' AND text LIKE 't%' AND delay_s > 1"
    assert ArchiveReader(out).sql(f"SELECT 1 FROM chat WHERE {where}").num_rows == 1  # noqa: S608


@pytest.mark.slow
def test_records_reads_packs_as_a_client_does(tmp_path: Path) -> None:
    given = [*pack_blobs(), *blobs()]
    messages = [FORGE._forge(NS, seq, blob=blob) for seq, blob in enumerate(given, 1)]
    sql = ArchiveReader(archive_of(tmp_path, messages)).sql

    rows = sql("SELECT index, payload, attributes, id, key, deleted FROM records ORDER BY seq, 1")

    found = [tuple(x.values()) for x in rows.to_pylist(maps_as_pydicts="strict")]
    assert found == record_rows(given)
    assert sql("WITH records AS (SELECT 1 AS own) SELECT * FROM records").column_names == ["own"]


def test_a_message_with_attributes_is_found_shown_and_proven(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    blob = wrap(b"hello", MessageEnvelope({"kind": "a\x1b"}, "order-1", 1500))
    out = archive_of(tmp_path / "archive", [FORGE._forge(NS, 1, blob=blob), FORGE._forge(NS, 2)])

    def said(*words: str) -> str:
        assert main([*words]) == 0
        return capsys.readouterr().out

    query = "archive", "query", "--out", str(out)
    sql = "--sql=SELECT seq, text FROM chat WHERE attributes['kind'] LIKE 'a%'"
    assert json.loads(said(*query, "--json", sql)) == [{"seq": 1, "text": "hello"}]
    shown = said(*query, "--namespace", NS.hex())
    assert ("hello  {" in shown, "order-1" in shown, "\x1b" in shown) == (True, True, False)
    first, second = json.loads(said(*query, "--json", "--namespace", NS.hex()))["messages"]
    assert (first["envelope"]["attributes"], "envelope" in second) == ({"kind": "a\x1b"}, False)
    one, _ = ArchiveReader(out).by_namespace(NS).messages
    assert (one.body, one.attributes) == (b"hello", {"kind": "a\x1b"})
    assert (one.id, one.delay_s) == ("order-1", 1.5)
    proof = tmp_path / "proof.json"
    proof.write_text(said("archive", "prove", "--out", str(out), first["contentId"]))
    assert "order-1" in said("verify", str(proof))


@pytest.mark.parametrize(
    ("line", "error"),
    [
        ("query --sender nobody", "not in the table people"),
        ("query --sql SELECT --topic /a", "leave out --topic"),
        ("query --topic /a --from-seq 3", "a sequence range needs"),
        (f"query --topic /a --namespace {NS.hex()}", "leave out --namespace"),
        ("erase --sender nobody --yes", "not in the table people"),
        (f"erase --sender {'ab' * 32} --yes", "neither an address"),
        (f"erase --sender {NS.hex()}", "cannot be undone"),
        ("erase --list absent --yes", "cannot be read"),
        ("name", "give --topic"),
        ("name --person alice", "HEX=NAME"),
        (f"name --person {NS.hex()}={'ab' * 20}", "not be a hex id"),
        (f"name --person {NS.hex()}={'x' * 257}", "1 to 256"),
        (f"name --person {NS.hex()}=a --person {NS.hex()}=b", "two names"),
    ],
)
def test_mistakes_with_names(
    archive: tuple[str, Messages], capsys: pytest.CaptureFixture[str], line: str, error: str
) -> None:
    """None is answered with silence, and none starts Spark."""
    assert main(["archive", *line.split(), "--out", archive[0]]) == 1
    assert error in capsys.readouterr().err
