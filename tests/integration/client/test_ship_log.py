"""examples/ship_log.py through rotations and long lines."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from .conftest import PATIENCE_S, started
from .test_log_handler import context_of, records_in, texts_in

pytestmark = pytest.mark.slow
PROGRAM = Path(__file__).resolve().parents[3] / "examples/ship_log.py"
TOPIC = "/logs/1/app"


@pytest.fixture
def relay(node):
    return started(node, gossip={"carry": "open"}, store={"blob_bytes_max": 300_000})


@pytest.fixture
def ship(relay, tmp_path):
    """Run the program; return its standard error."""
    options = {"env": context_of(relay, tmp_path), "cwd": tmp_path, "timeout": PATIENCE_S}
    words = [sys.executable, PROGRAM, "app.log"]
    return lambda: subprocess.run(words, capture_output=True, check=True, **options).stderr


def append(path, *lines):
    with path.open("a") as file:
        file.writelines(f"{line}\n" for line in lines)


def test_the_rest_of_rotated_files_comes_first(ship, relay, tmp_path):
    log, lines = tmp_path / "app.log", [f"line {number}" for number in range(9)]
    append(log, lines[0])
    assert not ship()
    append(log, lines[1])
    shutil.copy(log, tmp_path / "app.log.1")
    log.write_text("")  # in place, and it then outgrows the saved offset
    append(log, *lines[2:5])
    assert not ship()
    append(log, lines[5])
    (tmp_path / "app.log.1").rename(tmp_path / "app.log.3")
    os.utime(tmp_path / "app.log.3", (1, 1))
    log.rename(tmp_path / "app.log.2")
    (tmp_path / "app.log.1").write_text(lines[6])  # its line will never get an end
    append(log, *lines[7:])
    assert not ship()
    assert texts_in(relay, TOPIC) == lines


def test_lines_that_are_appended_after_a_rotation_are_shipped(ship, relay, tmp_path):
    log, old = tmp_path / "app.log", tmp_path / "app.log.1"
    append(log, "first")
    assert not ship()
    log.rename(old)
    append(old, "before the new file")
    assert not ship()
    append(log, "new")
    assert not ship()
    append(old, "late")
    append(log, "newer")
    assert not ship()
    assert texts_in(relay, TOPIC) == ["first", "before the new file", "new", "late", "newer"]


def test_a_truncation_without_a_copy_is_warned_of(ship, relay, tmp_path):
    (log := tmp_path / "app.log").write_text("header\nold\n")
    assert not ship()
    log.write_text("header\nnew\nand longer\n")
    assert b"may be missing" in ship()
    assert texts_in(relay, TOPIC) == ["header", "old", "header", "new", "and longer"]


def test_a_line_above_the_limits_is_split(ship, relay, tmp_path):
    lines = ["before", "0123456789" * 250_000, "", "after"]
    append(tmp_path / "app.log", *lines)
    assert not ship()
    parts = [x.text + ("" if x.attributes else "\n") for x in records_in(relay, TOPIC)]
    assert "".join(parts).splitlines() == lines
