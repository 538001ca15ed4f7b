"""The vectors of seals, against `luxrelay verify` and against the example that shares no code."""

import json
import random
import runpy
import sys
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
import seal_vectors
from sealed_exports import CARRIER, DAY, SHIPPER, flags, peer

from luxrelay.bus._seals.seal import SealPeriod, read_seal
from luxrelay.cli.main import main

ROOT = seal_vectors.ROOT
CASES = list(map(json.loads, (ROOT / "vectors/seals/exports.jsonl").read_text().splitlines()))
SAMPLE = ROOT / "examples/period.proof"
NOT_IN_THE_EXAMPLE = {
    "any id of a signer",
    "two ids share a day",
    "a part of a later time",
    "a day of bound signatures",
    "a later seal clears open and unknown",
    "a doubt after the period",
    "runs overlap",
    "a secp256k1 sender",
    "a bound signature",
    "a retry",
    "a retry of the other firm",
    "nothing that is erased is missing",
    "kept seals cover the period",
    "blank lines, spaces, UTF-8 and hex without 0x",
}


def example(file: Path, topic: str, period: SealPeriod, signers: list[str]) -> bool:
    """Whether the example exits with 0. It must never end with a traceback."""
    times = [datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=each) for each in period]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "argv", ["", str(file), topic, *map(str, times), *signers])
        try:
            runpy.run_path(str(ROOT / "examples/verify_period.py"), run_name="__main__")
        except SystemExit as end:
            return not end.code
    return True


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

    words = [*flags(period, signers), *(f"--seals={each}" for each in kept)]
    assert main(["verify", str(file), *words]) == code

    if code == 0:
        is_known = case["name"] not in NOT_IN_THE_EXAMPLE
        assert example(file, given["topic"], period, signers) == is_known
    elif not kept:  # it takes no kept seals, and only one id for a signer
        assert not example(file, given["topic"], period, [x.split(",")[0] for x in signers])


def test_no_changed_character_or_line_of_the_sample_verifies(tmp_path):
    good, file, rng = SAMPLE.read_bytes(), tmp_path / "day.proof", random.Random(1)
    signers, lines = [peer(SHIPPER), peer(CARRIER)], good.splitlines(keepends=True)
    assert main(["verify", str(SAMPLE), *flags(DAY, signers)]) == 0
    assert example(SAMPLE, seal_vectors.TOPIC, DAY, signers)
    changed = [b"".join(lines[:at] + lines[at + 1 :]) for at in range(len(lines))]
    for at in rng.sample(range(len(good) - 1), 100):
        other = rng.choice(b"0123456789abcdef".replace(good[at : at + 1].lower(), b""))
        changed += good[:at] + bytes([other]) + good[at + 1 :], good[:at]

    for each in changed:
        file.write_bytes(each)
        assert main(["verify", str(file), *flags(DAY, signers)]) == 1, each
        assert not example(file, seal_vectors.TOPIC, DAY, signers), each
