"""Go's golang.org/x/mod/sumdb/note accepts our seals."""

import subprocess
from pathlib import Path

import pytest
from seal_vectors import ROOT, RUNS
from sealed_exports import CARRIER, DAY, SHIPPER, peer, seal

from luxrelay.bus import SigningKey
from luxrelay.bus.seals.seal import SealDoubt

PROGRAM = Path(__file__).resolve().parents[2] / ".make" / "interop-note"
pytestmark = pytest.mark.interop
NOTE = (ROOT / "vectors/seals/note.txt").read_text(encoding="utf-8")
DOUBTS = (SealDoubt("lost", *DAY, "größe\n\n" * 40),) * 512
NOTES = {
    "the vector": NOTE,
    "empty": seal(SHIPPER),
    "the largest": seal(SHIPPER, *RUNS * 2048, doubts=DOUBTS, sources=("x" * 64,) * 256),
}


def opened(note: str, relay: SigningKey) -> str | None:
    """The text that Go has verified."""
    command = [PROGRAM, peer(relay), relay.public_field[1:].hex()]
    done = subprocess.run(
        command, input=note.encode(), capture_output=True, timeout=60, check=False
    )
    return None if done.returncode else done.stdout.decode()


@pytest.mark.parametrize("name", NOTES)
def test_go_opens_a_seal(name: str) -> None:
    note = NOTES[name]

    assert opened(note, SHIPPER) == note[: note.rindex("\n\n") + 1]
    assert opened(note, CARRIER) is None
    assert opened(note.replace("issued 1", "issued 2"), SHIPPER) is None
