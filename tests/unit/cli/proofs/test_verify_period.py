"""`luxrelay verify` of a period: what it says, and files that are damaged, saved again or large."""

import bz2
import gzip
import io
import json
import lzma
import os
import quopri
import textwrap
import threading
import tracemalloc
import zipfile
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest
from seal_vectors import A1, A2, A3, ALL, B1, EVENING, OURS, ROOT, RUNS
from sealed_exports import (
    ALICE,
    CARRIER,
    DAY,
    SHIPPER,
    TOPIC,
    day,
    export,
    flags,
    hour,
    key,
    message,
    packed,
    peer,
    run,
    seal,
    seal_in_parts,
)

from luxrelay.bus.crypto.bound import sign_header_bound
from luxrelay.bus.header import TFHESidecarRef
from luxrelay.bus.records.envelope import MessageEnvelope, wrap
from luxrelay.bus.records.pack import encode_attributes, pack, record_id
from luxrelay.bus.seals import day_seals, tally, verifier
from luxrelay.bus.seals.export import export_lines
from luxrelay.bus.seals.lines import ErasedRange, erased_line, order_of
from luxrelay.bus.seals.seal import SealDoubt, SealPeriod, read_seal
from luxrelay.cli.main import main
from luxrelay.node.store import RelayStoreConfig

SAMPLE = (ROOT / "examples/period.proof").read_bytes()
TEXT = SAMPLE.decode()
HEAD = SAMPLE.partition(b"\n")[0] + b"\n"


@pytest.fixture
def verify(tmp_path, capsys):
    """Verifies bytes or a path; returns the exit code, and all that was printed."""

    def call(file: bytes | Path, *words: str) -> tuple[int, str]:
        if isinstance(file, bytes):
            (tmp_path / "day.proof").write_bytes(file)
            file = tmp_path / "day.proof"
        code = main(["verify", str(file), *(words or flags())])
        printed = "".join(capsys.readouterr())
        assert printed.replace("\n", "").isprintable()
        return code, printed

    return call


def test_the_verdict_gives_the_time_of_each_seal(verify):
    code, said = verify(SAMPLE, *flags(DAY, [peer(SHIPPER), peer(CARRIER)]))

    assert (code, said.partition(":")[0]) == (0, "verified")
    for relay in SHIPPER, CARRIER:
        assert f"{peer(relay)} for 2027-03-01, signed 2027-03-02 00:01:00 UTC" in said


def test_the_verdict_names_a_signer_that_may_have_omitted_retries(verify):
    file = export(day([OURS, seal(CARRIER, *RUNS, has_retries=False)], ALL))

    code, said = verify(file, *flags(DAY, [peer(SHIPPER), peer(CARRIER)]))

    assert (code, said.count("without its firm's retries")) == (6, 1)
    assert f"withheld   {peer(CARRIER)} may have stored retries" in said


def test_a_file_of_seals_is_checked_alone(verify):
    second = SealPeriod(hour(0), hour(0) + 1000)
    opened = seal(SHIPPER, doubts=[SealDoubt("open", *DAY, "away")])

    code, said = verify(export(day([OURS])), *flags(), "--seals-only")
    assert (code, said.partition(":")[0], "records" in said) == (0, "sealed", False)
    for note, code in (seal(SHIPPER, period=second), 1), (opened, 3), (seal(CARRIER), 1):
        assert verify(export(day([note])), *flags(), "--seals-only")[0] == code
    code, said = verify(export(day([OURS])))
    assert (code, "add --seals-only" in said) == (1, True)


def test_the_verdict_names_the_time_that_kept_seals_leave_open(verify, tmp_path):
    (kept := tmp_path / "kept").write_bytes(export(day([seal(SHIPPER, RUNS[0], period=EVENING)])))

    code, said = verify(SAMPLE, *flags(), f"--seals={kept}")

    assert (code, "has closed 2027-03-01 00:00:00 to 2027-03-01 10:30:00" in said) == (1, True)


def test_records_are_counted_and_written_only_if_the_export_is_verified(verify, tmp_path):
    rows = [(b"line %d" % n, encode_attributes({"n": str(n)})) for n in range(3)]
    blobs = (
        pack(rows),
        wrap(b"\xff", MessageEnvelope(id="7", attributes={"a": "b"})),
    )
    both = [message(ALICE, seq, hour(seq), blob) for seq, blob in enumerate(blobs, 1)]
    notes = [seal(SHIPPER, run(*both))]
    (folder := tmp_path / "out").mkdir()
    words = *flags(), f"--records={folder / 'records'}"

    for spoilt in both[:1], [both[0], both[1].bare]:
        assert verify(export(day(notes, spoilt)), *words)[0] != 0
    assert verify(export(day(notes, both))[:-5], *words)[0] == 1
    assert not list(folder.iterdir())
    code, said = verify(export(day(notes, both)), *words)

    assert (code, "records    4, in 2 messages" in said) == (0, True)
    *lines, last = map(json.loads, (text := (folder / "records").read_text()).splitlines())
    assert [(x["text"], x["attributes"], x["index"]) for x in lines] == [
        (f"line {n}", {"n": str(n)}, n) for n in range(3)
    ]
    assert (last["base64"], last["attributes"], last["id"]) == ("/w==", {"a": "b"}, "7")
    sender = A1.header.sender_address.hex()
    assert (last["sender"], last["time"]) == (sender, "2027-03-01T02:00:00Z")
    code, said = verify(SAMPLE, *words)
    assert (code, "exists" in said, (folder / "records").read_text()) == (1, True, text)
    code, said = verify(SAMPLE, *flags(), f"--records={folder / 'absent/records'}")
    assert (code, "cannot be written" in said) == (1, True)


def test_an_erasure_is_reported_and_takes_no_other_record_along(verify, tmp_path):
    whole, file = packed(ALICE, 4, hour(12), 3), tmp_path / "records"
    notes = [seal(SHIPPER, *RUNS, run(whole))]
    words = *flags(), f"--records={file}", "--allow-erased"
    erased = erased_line(ErasedRange(B1.header.namespace_id, 1, 1))

    assert (
        verify(export([*day(notes, [A1.bare, A2, A3, whole.without(1)]), erased]), *words)[0] == 6
    )
    assert not file.exists()
    code, said = verify(export([*day(notes, [A1, A2, A3, whole.without(1)]), erased]), *words)

    assert (code, "omitted" in said, "records    5, in 4 messages" in said) == (6, False, True)
    assert "erased     1 message\nerased     1 packed record; 2 beside them can no" in said
    lines = [*map(json.loads, file.read_text().splitlines())]
    assert [(x["text"], x["index"], x["attributes"], x["contentId"]) for x in lines[3:]] == [
        (f"line {n}", n, {"n": str(n)}, f"0x{record_id(whole.header.content_id, n).hex()}")
        for n in (0, 2)
    ]


@pytest.mark.parametrize("is_bound", [False, True])
def test_an_export_has_only_the_fee_proofs_that_are_signed(verify, is_bound):
    sidecar = TFHESidecarRef(commitment=b"s" * 32, epoch=1)
    paid = replace(A1.header, fee_proof=b"\1paid", flags=1, tfhe_sidecar=sidecar)
    header = sign_header_bound(ALICE, paid, "freight") if is_bound else ALICE.sign_header(paid)
    stored = A1._replace(header=header)
    notes = [seal(SHIPPER, run(stored), is_bound=is_bound)]
    records = SimpleNamespace(seals=lambda _: notes, messages=lambda _: [stored])

    file = b"".join(export_lines(TOPIC, DAY, records))

    assert (verify(file)[0], b"paid".hex().encode() in file) == (0, is_bound)


def test_the_verdict_names_signer_sender_and_missing_sequences(verify):
    file, sender = export(day([OURS], [A1, B1])), A1.header.sender_address.hex()

    code, said = verify(file)
    (fault,) = json.loads(verify(file, *flags(), "--json")[1])["faults"]

    assert code == 1
    assert f"{peer(SHIPPER)} lists sequences 2 to 3 of sender {sender}; the export lacks" in said
    assert (fault["senderAddress"], fault["sequences"]) == (f"0x{sender}", [[2, 3]])


def test_erased_content_is_counted_and_not_called_a_match(verify):
    erased = erased_line(ErasedRange(A1.header.namespace_id, 2, 2))

    code, said = verify(export([*day([OURS], [A1, A3, B1]), erased]))

    assert (code, said.partition(":")[0]) == (6, "partial")
    assert "1 message; 2 beside them can no longer be compared" in said


def test_the_proof_of_one_message_is_no_export(verify):
    proof = (ROOT / "examples/proof.json").read_bytes()

    for form in proof, json.dumps(json.loads(proof)).encode():
        code, said = verify(form)
        assert (code, "the proof of one message" in said) == (1, True)


@pytest.mark.parametrize("flag", ["--topic", "--since", "--until", "--stored-by"])
def test_no_part_of_the_question_is_taken_from_the_file(verify, flag):
    words = flags()
    del words[words.index(flag) : words.index(flag) + 2]

    code, said = verify(SAMPLE, *words)

    assert (code, f"also give {flag}" in said) == (1, True)


def test_an_export_is_no_proof_of_one_message(verify):
    code, said = verify(SAMPLE, "--stored-by", peer(SHIPPER))

    assert (code, "give --topic, --since, --until" in said) == (1, True)


def _each_object(**options) -> bytes:
    return "\n".join(json.dumps(json.loads(x), **options) for x in TEXT.splitlines()).encode()


def _zipped() -> bytes:
    with zipfile.ZipFile(made := io.BytesIO(), "w") as archive:
        archive.writestr("day.proof", SAMPLE)
    return made.getvalue()


HARMLESS = {
    "notepad": TEXT.replace("\n", "\r\n").encode("utf-8-sig"),
    "powershell": TEXT.replace("\n", "\r\n").encode("utf-16"),
    "utf-16-be": f"\ufeff{TEXT}".encode("utf-16-be"),
    "no final newline": SAMPLE.rstrip(),
    "blank lines": b"\n" + SAMPLE + b"\r\n \n\n",
    "trailing spaces": SAMPLE.replace(b"\n", b" \t\n"),
    "sorted members in UTF-8": _each_object(sort_keys=True, ensure_ascii=False),
}
REFUSED = {
    "wrapped": ("\n".join(textwrap.wrap(TEXT, 76)).encode(), "wrapped"),
    "wrapped at 998": (b"\n".join(SAMPLE[x : x + 998] for x in range(0, 9999, 998)), "wrapped"),
    "quoted-printable": (quopri.encodestring(SAMPLE), "a mail program"),
    "quoted in a reply": (textwrap.indent(TEXT, "> ").encode(), "a mail program"),
    "with a mail's footer": (SAMPLE + b"-- \nSent from my phone\n", "a mail program"),
    "indented": (_each_object(indent=2), "indented"),
    "UTF-16 without a mark": (TEXT.encode("utf-16-le"), "save it as UTF-8"),
    "typographic dashes": (SAMPLE.replace(b" - -", " \N{EN DASH} -".encode()), "an editor"),
    "CR alone": (SAMPLE.replace(b"\n", b"\r"), "CR alone"),
    "empty": (b"", "is empty"),
    "cut at a line": (SAMPLE[: SAMPLE.rindex(b'{"header')], "cut short"),
    "cut in a line": (SAMPLE[:-100], "cut short"),
    "a changed seal": (SAMPLE.replace(b"issued 18", b"issued 19"), "line 3"),
    "a later version": (SAMPLE.replace(b"proof/3", b"proof/4"), "version 4"),
    "zip": (_zipped(), "unpack it"),
    "gzip": (gzip.compress(SAMPLE), "unpack it"),
    "xz": (lzma.compress(SAMPLE, preset=0), "unpack it"),
    "bzip2": (bz2.compress(SAMPLE), "unpack it"),
    "nested arrays": (HEAD + b"[" * 1_000_000, "nested"),
    "nested objects": (HEAD + b'{"day":' * 500 + b"1" + b"}" * 500, "nested"),
    "a long number": (HEAD + b'{"day":%b}' % (b"9" * 1_000_000), "digits"),
    "a long line": (HEAD + b" " * 6_000_000, "line 2 has more than"),
    "a period beyond the calendar": (HEAD.replace(b"}", b"000}"), "impossible"),
    "escapes in the topic": (
        SAMPLE.replace(b"/freight", rb"\u001b[2J\u202e", 1),
        "of another topic",
    ),
    "escapes in a member": (HEAD + rb'{"\u001b[2J":1,"\u001b[2J":2}', "twice"),
}


@pytest.mark.parametrize("name", HARMLESS)
def test_a_file_that_was_saved_again_verifies(verify, name):
    assert verify(HARMLESS[name]) == verify(SAMPLE)


@pytest.mark.parametrize("name", REFUSED)
def test_a_refusal_names_its_cause(verify, name):
    file, cause = REFUSED[name]

    code, said = verify(file)

    assert (code, cause in said, len(said) < 600) == (1, True, True), said


def test_what_is_no_file_is_refused(verify, tmp_path):
    os.mkfifo(tmp_path / "pipe")

    for name, cause in ("", "Is a directory"), ("absent", "No such file"), ("pipe", "is empty"):
        code, said = verify(tmp_path / name)
        assert (code, cause in said) == (1, True), said


@pytest.mark.parametrize(
    ("filler", "code", "cause"),
    [(b"", 0, "verified"), (b"x", 1, "has more than"), (b"\n", 1, "in a row are empty")],
)
def test_a_pipe_is_read_and_an_endless_one_is_left(verify, filler, code, cause):
    reading, writing = os.pipe()

    def write() -> None:
        with suppress(BrokenPipeError), os.fdopen(writing, "wb", buffering=0) as pipe:
            pipe.write(HEAD if filler else SAMPLE)
            while filler:
                pipe.write(filler * 65_536)

    (writer := threading.Thread(target=write)).start()
    try:
        found, said = verify(Path(f"/dev/fd/{reading}"))
    finally:
        os.close(reading)
        writer.join()

    assert (found, cause in said) == (code, True), said


DOUBTS = tuple(SealDoubt("open", hour(at), hour(at + 1), "away") for at in range(3))


@pytest.mark.parametrize(
    ("limit", "body"),
    [
        ("SEALS_MAX", day([seal(SHIPPER)] * 3)),
        ("RUNS_MAX", day([seal(SHIPPER, *map(run, ALL[:3]))], ALL[:3])),
        ("DAY_DOUBTS_MAX", day([seal(SHIPPER, doubts=DOUBTS)])),
        ("ERASED_MAX", [*day([seal(SHIPPER)]), *[erased_line(ErasedRange(bytes(20), 1, 1))] * 3]),
    ],
)
def test_the_limits_of_a_day(verify, monkeypatch, limit, body):
    for most in 3, 2:
        monkeypatch.setattr(verifier if limit == "ERASED_MAX" else day_seals, limit, most)
        code, said = verify(export(body))
        assert (code == 1, "a day has more than" in said) == (most == 2, most == 2)


def test_beyond_the_limit_of_unfinished_runs_a_lane_fails(verify, monkeypatch):
    pairs = [[message(ALICE, seq + x, hour(1 + x)) for x in (0, 1)] for seq in (1, 3, 5)]
    file = export(day([seal(SHIPPER, *(run(*x) for x in pairs))], [x for y in pairs for x in y]))

    for most, code in (3, 0), (2, 1):
        monkeypatch.setattr(tally, "_BEGUN_MAX", most)
        assert verify(file)[0] == code


def test_overlapping_runs_of_a_liar_cost_a_bounded_number_of_hashes(verify, monkeypatch):
    hashes, chained = [], tally.chained
    monkeypatch.setattr(tally, "chained", lambda *x: hashes.append(1) or chained(*x))

    code, _ = verify(export(day([seal(SHIPPER, *[RUNS[0]] * 4000)], ALL[:3])))

    assert (code, len(hashes)) == (1, 3 * 64)


def test_a_seal_is_well_formed_whatever_its_names_and_causes():
    doubts = SealDoubt("open", *DAY, ""), SealDoubt("lost", *DAY, "größe\nrun" * 50)

    _, read = read_seal(seal(SHIPPER, sources=("a b\nretries", "", "x" * 99), doubts=doubts))

    assert (len(read.sources), len(read.doubts)) == (3, 2)


def test_a_rival_before_the_period_does_not_spoil_an_export(verify):
    rival = message(ALICE, 2, hour(9.25), b"charge 2, again")

    class Records:
        def seals(self, period):
            return [seal(SHIPPER, RUNS[0], run(rival, is_rival=True), period=period)]

        def messages(self, period):
            found = (x for x in (*ALL, rival) if period.meets(*[x.header.timestamp] * 2))
            return sorted(found, key=lambda x: order_of(x.header))

    file = b"".join(export_lines(TOPIC, EVENING, Records()))

    assert file == export(day(Records().seals(EVENING), [A1.bare, A2.bare, A3]), EVENING)
    assert verify(file, *flags(EVENING))[0] == 0


def _busy_day(senders: int, each: int) -> bytes:
    """A day on which all senders publish at once, so that no run ends before the others begin."""
    keys = map(key, range(100, 100 + senders))
    lanes = [[message(x, seq, hour(1) + seq) for seq in range(1, each + 1)] for x in keys]
    notes = seal_in_parts(SHIPPER, [run(*lane) for lane in lanes])
    return export(day(notes, (x for lane in lanes for x in lane)))


def _peak_bytes(verify, file: Path) -> int:
    tracemalloc.start()
    try:
        assert verify(file)[0] == 0
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


@pytest.mark.slow
def test_ten_times_the_messages_take_no_more_memory(verify, tmp_path):
    short, long = tmp_path / "short", tmp_path / "long"
    short.write_bytes(_busy_day(2, 300))
    long.write_bytes(_busy_day(2, 3000))
    verify(short)  # imports

    # Keeping only a content id of each further message would take 350,000 bytes.
    assert _peak_bytes(verify, long) < _peak_bytes(verify, short) + 100_000


@pytest.mark.slow
@pytest.mark.long
def test_a_day_with_as_many_senders_as_a_store_has_lanes(verify):
    senders = RelayStoreConfig.__dataclass_fields__["namespaces_max"].default

    code, said = verify(_busy_day(senders, 2))

    assert (senders, code, "records    200,000" in said) == (100_000, 0, True)
