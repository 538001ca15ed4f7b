"""The vectors of seals, against `luxrelay verify` and against the example that shares no code."""

import json
import random
import re
import struct
import sys
from contextlib import nullcontext
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
import seal_vectors
from nacl.exceptions import BadSignatureError
from sealed_exports import CARRIER, DAY, SHIPPER, flags, peer

from luxrelay.bus import MsgHeader
from luxrelay.bus.seals.seal import SealPeriod, read_seal
from luxrelay.cli.main import main

ROOT = seal_vectors.ROOT
CASES = list(map(json.loads, (ROOT / "vectors/seals/exports.jsonl").read_text().splitlines()))
EXAMPLE = compile((ROOT / "examples/verify_period.py").read_text("utf-8"), "example", "exec")
SAMPLE = ROOT / "examples/period.proof"


def example(file: Path, topic: str, period: SealPeriod, words: list[str]) -> int:
    """The example's exit code. It must never end with a traceback."""
    times = [datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=each) for each in period]
    with pytest.MonkeyPatch.context() as patch, pytest.raises(SystemExit) as end:  # noqa: PT012
        patch.setattr(sys, "argv", ["", str(file), topic, *map(str, times), *words])
        exec(EXAMPLE, {"__name__": "__main__"})  # noqa: S102
    return 1 if isinstance(end.value.code, str) else end.value.code


def test_the_files_are_those_of_the_generator():
    for path, content in seal_vectors.files().items():
        assert path.read_bytes() == content, path
    assert len({each["name"] for each in CASES}) == len(CASES)
    assert {each["expect"]["exitCode"] for each in CASES} == {0, 1, 3, 4, 5, 6}


def test_the_note_is_read_and_signed_again_unchanged():
    note = (ROOT / "vectors/seals/note.txt").read_text(encoding="utf-8")

    signer, seal = read_seal(note)

    assert (signer, seal.signed(SHIPPER)) == (peer(SHIPPER), note)


@pytest.mark.parametrize("case", CASES, ids=lambda each: each["name"])
def test_a_vector(case, tmp_path):
    given, code = case["given"], case["expect"]["exitCode"]
    period, signers = (
        SealPeriod(given["sinceMs"], given["untilMs"]),
        list(map(",".join, given["signers"])),
    )
    file, *kept = paths = [tmp_path / f"{at}.proof" for at in range(1 + len(given["kept"]))]
    for path, text in zip(paths, [given["export"], *given["kept"]], strict=True):
        path.write_bytes(text.encode())

    options = [f"--seals={each}" for each in kept]
    if "network" in given:
        options.append(f"--network={given['network']}")
    options += (f"--erased-by={each}" for each in given.get("erasedBy", ()))

    assert main(["verify", str(file), *flags(period, signers), *options]) == code
    assert example(file, given["topic"], period, [*signers, *options]) == code


def test_no_changed_character_or_line_of_the_sample_verifies(tmp_path):
    good, file, rng = SAMPLE.read_bytes(), tmp_path / "day.proof", random.Random(1)
    signers, lines = [peer(SHIPPER), peer(CARRIER)], good.splitlines(keepends=True)
    assert main(["verify", str(SAMPLE), *flags(DAY, signers)]) == 0
    assert example(SAMPLE, seal_vectors.TOPIC, DAY, signers) == 0
    fees = {found.start() + x for found in re.finditer(b'00","blob', good) for x in (0, 1)}
    changed = [(b"".join(lines[:at] + lines[at + 1 :]), 1) for at in range(len(lines))]
    for at in *rng.sample(range(len(good) - 1), 100), min(fees):
        other = rng.choice(b"0123456789abcdef".replace(good[at : at + 1].lower(), b""))
        changed.append((good[:at] + bytes([other]) + good[at + 1 :], 6 if at in fees else 1))
        changed.append((good[:at], 1))

    for each, code in changed:
        file.write_bytes(each)
        assert main(["verify", str(file), *flags(DAY, signers)]) == code, each
        assert example(file, seal_vectors.TOPIC, DAY, signers) == code, each


@pytest.mark.parametrize("name", ["valid-excerpts", "reject-excerpts"])
def test_the_example_judges_excerpts_of_format_2_as_the_vectors_do(name):
    names = {"__name__": __name__}
    exec(EXAMPLE, names)  # noqa: S102
    for case in json.loads((ROOT / f"vectors/records/{name}.json").read_text())["cases"]:
        message, expected = names["read_message"](case["given"]), case["expect"]
        key = MsgHeader.decode(message.header).sender_pub_key
        omits = expected["valid"] and len(expected["indexes"]) < expected["count"]
        with (
            nullcontext() if omits else pytest.raises((SystemExit, BadSignatureError, struct.error))
        ):
            names["check_signature"](key, *names["signed_new_records"](message)[:2])
