"""Compares what a command has printed with the ```text block that a page shows for it.

Ids, times and ports differ from run to run, and with them the widths of a table's columns.
A page leaves out part of a line with `…`, and any number of lines with a line of only `…`.
"""

import os
import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
PEER_ID = r"12D3KooW\w{44}"
FORCES_PACKS = "forced_packs" in os.environ.get("PYTHONPATH", "")
"""Records then share their sequence numbers, which is all that may differ from the pages."""
_SEQS = {r"(lane \w+ is at) \d+": r"\1 <seq>", r"(?m)^\| +\d+\|": "|<seq>|"}
WILDCARDS = {
    **(_SEQS if FORCES_PACKS else {}),
    PEER_ID: "<peer id>",
    r"\d{4}-\d\d-\d\d": "<date>",
    r"\d\d:\d\d:\d\d(\.\d+)?": "<time>",
    r"/\S+/luxrelay/logs-\d+": "<spools>",
    r"\b(0x)?[0-9a-f]{12,}\b": r"\1<hex>",
    r"(127\.0\.0\.1(:|/tcp/))\d+": r"\1<port>",
    "─+": "─",
    " +": " ",
}


def _general(text):
    for peer_id in re.findall(PEER_ID, text):  # tables also show only its last six characters
        text = re.sub(rf"\b{peer_id[-6:]}\b", "<short id>", text)
    for pattern, name in WILDCARDS.items():
        text = re.sub(pattern, name, text)
    return [line.rstrip() for line in text.strip("\n").splitlines()]


def is_shown(printed, block):
    lines = (
        r"(.*\n)*" if line == "…" else ".*".join(map(re.escape, line.split("…"))) + r"\n"
        for line in _general(block)
    )
    return bool(re.fullmatch("".join(lines), "".join(f"{x}\n" for x in _general(printed))))


def assert_shown(printed, block):
    assert is_shown(printed, block), f"printed:\n{printed}\nthe page shows:\n{block}"


class ShownOutput:
    """A page's blocks of output in their order; a `with` block must check all of them."""

    def __init__(self, page):
        self._blocks = re.findall(r"(?s)```text\n(.*?)```", (ROOT / page).read_text())

    def __enter__(self):
        return self

    def __exit__(self, kind, *_):
        assert kind or not self._blocks, f"nothing has printed:\n{self._blocks[0]}"

    def check(self, printed):
        """Compare with the next block, and return what was printed."""
        assert_shown(printed, self._blocks.pop(0))
        return printed

    def wait(self, eventually, command):
        """Repeat a command until it prints the next block."""
        printed = [""]

        def matches():
            printed[0] = command()
            return is_shown(printed[0], self._blocks[0])

        try:
            eventually(matches, every_s=0.5)
        except AssertionError as error:
            error.add_note(f"printed:\n{printed[0]}\nthe page shows:\n{self._blocks[0]}")
            raise
        return self.check(printed[0])
