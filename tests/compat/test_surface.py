"""The checkout offers all that the releases made public, and the check notices when it does not."""

import re
import shutil
import sys
from pathlib import Path

import pytest

import luxrelay.bus
from luxrelay.cli.main import build_parser

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tools"))
from surface import declared, entries, python_api, releases
from surface.entries import Entry

RECORDED = releases.recorded()
LATEST = RECORDED["e0d429f9"]


def breaks(now):
    """Return the breaks of those entries of the latest release that were described again."""
    return list(entries.breaks({name: LATEST[name] for name in now if name in LATEST}, now))


def test_only_the_listed_breaks_exist():
    """Restore what is named here; docs/reference/compatibility.md says how."""
    now = releases.current(RECORDED.values())

    found = {line for surface in RECORDED.values() for line in entries.breaks(surface, now)}
    assert sorted(found) == sorted(releases.accepted())

    del now["route gateway GET /v1/peers"]
    assert "route gateway GET /v1/peers: gone" in entries.breaks(LATEST, now)


def test_a_removed_name_is_a_break(monkeypatch):
    """A name of an ``__all__``."""
    name = "python luxrelay.bus.lane"
    monkeypatch.delattr(luxrelay.bus, "lane")

    now = python_api.describe(["luxrelay.bus.lane"])

    assert list(entries.breaks({name: LATEST[name]}, now)) == [f"{name}: gone"]


def test_a_removed_flag_is_a_break():
    """A flag of a subcommand."""
    parser = build_parser("head")
    head = parser._subparsers._group_actions[0].choices["head"]
    head._actions.remove(head._option_string_actions["--json"])

    assert breaks(dict(declared.commands(head, "command head"))) == ["command head: lacks --json"]


def test_a_removed_key_is_a_break(tmp_path):
    """A key of a relay's configuration."""
    folder = shutil.copytree(releases.PAGE.parent, tmp_path / "reference")
    page = folder / "config.md"
    page.write_text(re.sub(r"\| `data_dir` .*\n", "", page.read_text("utf-8")), "utf-8")

    assert "config [node]: lacks data_dir" in breaks(dict(declared.reference(folder)))


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ("a b=", "a b= c= * d=", []),
        ("a * b", "a b", []),
        ("a / b", "x / b", []),
        ("a", "x *args **kwargs", []),
        ("a", "x", ["takes no a"]),
        ("a b=", "a b", ["requires b"]),
        ("a", "a * b", ["requires b"]),
        ("a b=", "a * b=", ["takes no b at position 2"]),
        ("a b", "b a", ["takes no a at position 1", "takes no b at position 2"]),
        ("a b=", "a c= b=", ["takes no b at position 2"]),
        ("a", "a /", ["takes no a"]),
        ("*args", "", ["takes no *args"]),
    ],
)
def test_every_earlier_call_must_be_accepted(old, new, expected):
    """Parameters may be added with defaults, behind the earlier ones."""
    found = entries.breaks({"f": Entry(call=old)}, {"f": Entry(call=new)})

    assert list(found) == [f"f: {how}" for how in expected]
