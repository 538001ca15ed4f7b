"""The guide to proving a period works as typed beside `luxrelay dev`."""

import json
import time

import pytest

from .output import ShownOutput
from .test_docs_commands import terminal, typed  # noqa: F401  a fixture

pytestmark = [pytest.mark.slow, pytest.mark.long]
PAGE = "docs/how-to/prove-a-period.md"


def test_an_audit_log_is_proven(terminal, eventually):  # noqa: F811
    prove, verify, keep, check_kept, verify_kept = typed(PAGE)[:5]
    terminal.begin("luxrelay dev --port 0")
    eventually(lambda: "ready" in (terminal.folder / "log").read_text(), 120)
    since_ms = int(time.time() * 1000) + 1
    terminal.type("luxrelay pub /audit/1/web one two three")
    until_ms = int(time.time() * 1000) + 1
    export = terminal.folder / "day.proof"

    def typed_now(line, peer_id=""):
        line = line.replace("2027-03-01", str(since_ms)).replace("2027-03-02", str(until_ms))
        return terminal.type(f"{{ {line.replace('PEER_ID', peer_id)}; }} 2>&1")

    with ShownOutput(PAGE) as shown:
        peer_id = shown.check(typed_now(prove)).split()[-1]
        for line in verify, keep, check_kept, verify_kept:
            typed_now(line, peer_id)
        records = terminal.folder / "day.jsonl"
        texts = [json.loads(each)["text"] for each in records.read_text().splitlines()]
        assert texts == ["one", "two", "three"]
        records.unlink()
        *most, _, end = export.read_text().splitlines(keepends=True)
        export.write_text("".join([*most, end]))
        shown.check(typed_now(f"{verify}; test $? = 1", peer_id))
