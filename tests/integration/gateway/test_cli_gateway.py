"""The commands that speak to a gateway: sub, channel chat, channel send."""

import json
import os
import subprocess
import sys
from collections.abc import Callable
from itertools import chain, repeat
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from luxrelay.bus import SigningKey, topic_namespace
from luxrelay.cli.channel import PART_BYTES, _FilePart, _IncomingFiles, bar
from luxrelay.cli.main import main
from luxrelay.client import LaneSigner

from .conftest import TOPIC, RunningGateway, now_ms

pytestmark = pytest.mark.slow


@pytest.fixture
def speak(
    stand: RunningGateway,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> list[str]:
    """Arguments that every command takes, with a token in the environment and two keys."""
    monkeypatch.setenv("LUXRELAY_TOKEN", stand.token("read", "publish"))
    for name in ("alice", "bob"):
        assert main(["keys", "new", str(tmp_path / f"{name}.pem")]) == 0
    capsys.readouterr()
    return ["--gateway", stand.address, "--topic", TOPIC]


@pytest.mark.usefixtures("speak")
@pytest.mark.parametrize("view", [[], ["--ordered"]])
def test_sub_goes_on_from_a_place_file(stand, tmp_path, capsys, view):
    """It is converted once; later runs print only what came since."""
    signer = stand.store_line(3)
    place = tmp_path / "place.json"
    place.write_text(json.dumps({"version": 1, signer.namespace_id.hex(): 1, "timestamps": {}}))
    arguments = ["sub", TOPIC, "--gateway", stand.address, "--position", str(place), *view]

    assert main([*arguments, "--count", "2", "--json"]) == 0
    first = [json.loads(line) for line in capsys.readouterr().out.splitlines()]
    stand.publish([signer.sign(b"later", now_ms())])
    assert main([*arguments, "--count", "1"]) == 0

    assert [each["header"]["seq"] for each in first] == [2, 3]
    assert capsys.readouterr().out == "later\n"
    for damaged in ("[]", '{"no lane": 1}'):
        place.write_text(damaged)
        assert main(arguments) == 1
        assert str(place) in capsys.readouterr().err
        assert place.read_text() == damaged


@pytest.mark.usefixtures("speak")
def test_sub_delays_what_exceeds_its_rate(stand, monkeypatch, capsys):
    """By a clock that only sleeping moves: a burst of two, then two a second."""
    stand.store_line(6)
    slept = []
    clock = SimpleNamespace(monotonic=lambda: sum(slept), sleep=slept.append)
    monkeypatch.setattr("luxrelay.cli.sub.time", clock)

    assert main(["sub", TOPIC, "--gateway", stand.address, "--max-rate", "2", "--count", "6"]) == 0

    assert len(capsys.readouterr().out.splitlines()) == 6
    assert slept == [0, 0, 0.5, 0.5, 0.5, 0.5]


def test_sub_names_what_is_wrong(speak: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    """A token that is none ends with one line."""
    os.environ["LUXRELAY_TOKEN"] = "lrt_00000000_" + "A" * 43

    assert main(["sub", TOPIC, *speak[:2]]) == 1
    assert "gateway.token" in capsys.readouterr().err


def test_a_file_and_a_line_arrive(
    stand: RunningGateway, speak: list[str], tmp_path: Path, eventually: Callable[..., Any]
) -> None:
    """What `channel send` and `channel chat` send is what another's chat keeps and prints."""
    content = os.urandom(2 * PART_BYTES + 777)
    (tmp_path / "photo.jpg").write_bytes(content)
    saved = tmp_path / "saved"
    command = [sys.executable, "-m", "luxrelay", "channel"]
    alice, bob = ([*speak, "--key", str(tmp_path / f"{name}.pem")] for name in ("alice", "bob"))

    with subprocess.Popen(
        [*command, "chat", "room", *bob, "--save", str(saved)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as chat:
        eventually(lambda: stand.service.stats().streams.subscriptions >= 1)
        code = main(["channel", "send", str(tmp_path / "photo.jpg"), "--channel", "room", *alice])
        line = subprocess.run(
            [*command, "chat", "room", *alice],
            input=b"hello there\n",
            capture_output=True,
            timeout=120,
            check=False,
        )
        said, _ = chat.communicate("", timeout=120)

    assert (code, line.returncode, chat.returncode) == (0, 0, 0)
    assert (saved / "photo.jpg").read_bytes() == content
    assert f"sent the file photo.jpg -> {saved}/photo.jpg" in said
    assert ": hello there\n" in said


def test_nobody_there_is_said(
    speak: list[str], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """A file that nobody acknowledges ends with what to do, and a missing one with its name."""
    key = ["--key", str(tmp_path / "alice.pem"), "--channel", "room"]
    (tmp_path / "note.txt").write_bytes(b"note")

    assert main(["channel", "send", str(tmp_path / "note.txt"), *speak, *key, "--wait-s", "1"]) == 1
    assert "is another participant in the channel?" in capsys.readouterr().err
    assert main(["channel", "send", str(tmp_path / "none"), *speak, *key]) == 1
    assert "none" in capsys.readouterr().err


@pytest.mark.parametrize("name", ["../../etc/passwd", "/etc/passwd", ".bashrc", "a\x00b", ".."])
def test_a_file_is_never_written_elsewhere(tmp_path: Path, name: str) -> None:
    """A sender chooses a name, not a place, and replaces nothing that is there."""
    folder = tmp_path / "saved"
    files = _IncomingFiles(folder)
    for data in b"data", b"other", b"data":
        files.take("x", _FilePart(name.replace("\x00", "_"), "id/../..", 0, 1, data).encode())

    inside = [path for path in folder.iterdir() if path.is_file()]
    assert len(inside) == 2
    assert not any(path.name.startswith(".") for path in inside)
    assert sorted(tmp_path.iterdir()) == [folder]


@pytest.mark.parametrize(
    "message",
    [
        b"",
        b"\n",
        b"[]\n",
        b'{"name":"x"}\n',
        b'{"part":5}\n',
        b'{"name":"x","id":"y","part":Infinity,"parts":1}\n',
    ],
)
def test_a_broken_part_is_passed_over(message: bytes) -> None:
    """What is no part of a file is no reason to stop."""
    assert _IncomingFiles(None).take("x", b"\x00file\x00" + message) == ""


def test_the_bar_grows() -> None:
    """It shows how much is acknowledged."""
    assert bar(0, 4, 1000, 8) == "[░░░░░░░░] 0 of 1,000 bytes"
    assert bar(2, 4, 1000, 8) == "[████░░░░] 500 of 1,000 bytes"
    assert bar(4, 4, 1000, 8) == "[████████] 1,000 of 1,000 bytes"


@pytest.mark.usefixtures("speak")
def test_sub_stops_at_the_end_or_at_a_time(stand, tmp_path, capsys, monkeypatch):
    signer = LaneSigner(SigningKey.generate(), topic_namespace(TOPIC))
    began_ms = now_ms()
    stand.publish([signer.sign(b"%d" % n, began_ms - 3_000 + 1_000 * n) for n in range(3)])
    sub, place = ["sub", TOPIC, "--gateway", stand.address], ["--position", str(tmp_path / "place")]

    def printed(*words):
        assert main([*sub, *words]) == 0
        return capsys.readouterr().out.split()

    assert printed("--until", "end", *place) == ["0", "1", "2"]
    assert printed("--until", "end", *place) == []
    for passed_ms in (0, 60_000):  # it begins before the period has settled, and afterwards
        times = chain([began_ms + passed_ms], repeat(began_ms + 60_000))
        monkeypatch.setattr("luxrelay.cli.until._now_ms", times.__next__)
        assert printed("--until", str(began_ms - 1_000)) == ["0", "1"]
    for other in (place, ["--group", "workers"]):
        assert main([*sub, "--until", str(began_ms), *other]) == 1
