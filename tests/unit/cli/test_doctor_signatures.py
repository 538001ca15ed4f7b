"""The process selects its Ed25519 backend, and doctor says which."""

import json
import sys

import pytest
from nacl import bindings

from luxrelay.bus import verify_headers
from luxrelay.bus.crypto import ed25519
from luxrelay.cli.main import main
from luxrelay.cli.node import doctor
from luxrelay.testing import message_line

WORKING = "def verify_batch(batch): return ['speedups'] * len(batch)"
BROKEN = "raise ImportError('built for another C library')"


@pytest.fixture
def install(tmp_path, monkeypatch):
    """Return a function that replaces the module of the speedups by a source text, or by none."""

    def replace(source):
        if source is not None:
            (tmp_path / "luxrelay_speedups.py").write_text(source)
            monkeypatch.syspath_prepend(tmp_path)
            del sys.modules["luxrelay_speedups"]

    monkeypatch.setitem(sys.modules, "luxrelay_speedups", None)
    monkeypatch.setattr(doctor, "_CHECKS", set(doctor._CHECKS) & {doctor._signatures})
    ed25519.backend.cache_clear()
    yield replace
    sys.modules.setdefault("luxrelay_speedups", None)  # for monkeypatch to restore
    ed25519.backend.cache_clear()


@pytest.mark.parametrize(
    ("source", "switch", "verdict", "state", "found"),
    [
        (WORKING, "", "speedups", "ok", "luxrelay-speedups"),
        (WORKING, "0", True, "note", "libsodium; LUXRELAY_SPEEDUPS=0"),
        (BROKEN, "", True, "note", "libsodium; luxrelay-speedups does not load"),
        (None, "", True, "note", "libsodium; luxrelay-speedups is not installed"),
    ],
)
def test_doctor_names_the_backend_that_verifies(  # noqa: PLR0917
    install, monkeypatch, capsys, source, switch, verdict, state, found
):
    install(source)
    monkeypatch.setenv("LUXRELAY_SPEEDUPS", switch)

    assert main(["doctor", "--json"]) == 0

    (finding,) = json.loads(capsys.readouterr().out)
    assert (finding["check"], finding["state"], finding["found"]) == ("signatures", state, found)
    assert verify_headers([next(message_line(1)).header]) == [verdict]


def test_doctor_fails_on_a_libsodium_that_accepts_more(install, monkeypatch, capsys):
    install(None)
    monkeypatch.setattr(bindings, "crypto_sign_open", lambda *_: b"")

    assert main(["doctor"]) == 1
    assert "accepts signatures that other relays reject" in capsys.readouterr().out
