"""At `luxrelay dev`, the commands that sign find the key by themselves, from any folder."""

import subprocess
import sys

import pytest

from luxrelay.cli.main import main

pytestmark = pytest.mark.slow
TOPIC = "/shop/1/refunds"


def test_changes_and_erasures_need_no_key_option(tmp_path, monkeypatch, capsys):
    for each in "CONFIG", "DATA", "STATE":
        monkeypatch.setenv(f"XDG_{each}_HOME", str(tmp_path / each))
    words = [sys.executable, "-m", "luxrelay", "dev", "--port", "0", "--dir", "relay"]

    def run(line):
        code, printed = main(line.split()), capsys.readouterr()
        assert code == 0, (line, printed.err)
        return printed.out

    with subprocess.Popen(words, cwd=tmp_path, stdout=subprocess.PIPE, text=True) as dev:
        try:
            assert any(line.startswith("ready") for line in dev.stdout)
            run(f"topic create {TOPIC} --retention 30d")
            run(f"topic set {TOPIC} --keep-latest")
            run(f"pub {TOPIC} loaded --record-key crate")
            assert "loaded" in run(f"table {TOPIC} crate")
            run(f"token new --scope read --out {tmp_path}/alice.token alice")
            assert "alice" in run("token list")
            run("token revoke-user bob")
            run(f"erase --topic {TOPIC} --record-key crate --yes")
            assert "loaded" not in run(f"table {TOPIC}")
            run(f"topic delete {TOPIC} --yes")
        finally:
            dev.terminate()

    # What the key has signed counts after a restart, and the relay does not warn of it.
    with subprocess.Popen(
        words, cwd=tmp_path, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as dev:
        try:
            assert any(line.startswith("ready") for line in dev.stdout)
            assert "alice" in run("token list")
        finally:
            dev.terminate()
        assert "does not list" not in dev.stderr.read()
