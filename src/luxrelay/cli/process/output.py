"""Tables, JSON and progress for people and programs.

Results go to standard output, progress and errors to standard error, so that a pipe sees results
only. Progress redraws one line on a terminal and writes plain lines elsewhere. Text that others
chose is written with `printable` where it is a label or a preview, and with `payload_line` where it
is the result.
"""

import codecs
import io
import json
import os
import re
import sys
import time
from collections.abc import Callable, Sequence
from typing import Final, TextIO

from luxrelay.base.parsing.text import json_text

PRINTED_MAX: Final = 100_000
"""Characters of one text on a terminal."""
_ALIGNED_MAX: Final = 160
"""A longer cell overflows its column, or one large payload would pad every row of a table."""
# Control characters but tab, line separators, surrogates, and the bidirectional controls that
# reorder what follows them. `str.isprintable` would also reject no-break spaces, the joiners of
# emoji and Persian, and every character that is newer than the interpreter.
_CONTROLS: Final = re.compile(
    r"[\x00-\x08\x0a-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff]"
)
_ESCAPES: Final = {"\n": r"\n", "\r": r"\r"}


def prepare_output() -> None:
    """Make standard output and error take any text.

    Pipes and files get UTF-8 unless PYTHONIOENCODING asks for another encoding. What a stream's
    encoding lacks is written as an escape.
    """
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            keep = stream.isatty() or os.environ.get("PYTHONIOENCODING", "").partition(":")[0]
            stream.reconfigure(encoding=None if keep else "utf-8", errors="backslashreplace")


def _is_unicode(stream: TextIO) -> bool:
    return codecs.lookup(getattr(stream, "encoding", None) or "utf-8").name.startswith("utf")


def print_json(value: object, *, indent: int | None = 2) -> None:
    """Write one JSON document, keys in the order given; a terminal acts on none of it."""
    if _is_unicode(sys.stdout):
        print(json_text(value, indent=indent), flush=True)
    else:  # the stream's own escapes are not JSON's, and JSON in a code page is no JSON
        print(json.dumps(value, indent=indent), flush=True)


def table(headings: Sequence[str], rows: Sequence[Sequence[object]]) -> str:
    """Return a table with aligned columns; numbers stand right, text left."""
    cells = [[_cell(value) for value in row] for row in rows]
    widths = [
        max([len(heading), *(len(row[i]) for row in cells if len(row[i]) <= _ALIGNED_MAX)])
        for i, heading in enumerate(headings)
    ]
    numeric = [all(_is_number(row[i]) for row in rows) and bool(rows) for i in range(len(widths))]

    def line(values: Sequence[str]) -> str:
        aligned = (
            value.rjust(width) if right else value.ljust(width)
            for value, width, right in zip(values, widths, numeric, strict=True)
        )
        return "  ".join(aligned).rstrip()

    rule = "  ".join(("─" if _is_unicode(sys.stdout) else "-") * width for width in widths)
    return "\n".join([line(list(headings)), rule, *(line(row) for row in cells)])


class ProgressDisplay:
    """Says how far long work is, without slowing it."""

    def __init__(
        self,
        stream: TextIO | None = None,
        *,
        quiet: bool = False,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """Write to ``stream`` (standard error by default) at most ten times a second."""
        self._stream = sys.stderr if stream is None else stream
        self._quiet = quiet
        self._clock = clock
        self._terminal = self._stream.isatty()
        self._period = 0.1 if self._terminal else 5.0
        self._next = 0.0
        self._open = False

    def step(self, text: str) -> None:
        """Begin a new step; always written."""
        self._write(text, final=True)

    def update(self, text: str) -> None:
        """Show the step's progress, unless the last line is too recent."""
        now = self._clock()
        if now >= self._next:
            self._next = now + self._period
            self._write(text, final=False)

    def _write(self, text: str, *, final: bool) -> None:
        if self._quiet:
            return
        if not self._terminal:
            self._stream.write(text + "\n")
        else:
            end = "\n" if final else ""
            self._stream.write(f"\r\x1b[2K{text}{end}")
            self._open = not final
        self._stream.flush()

    def close(self) -> None:
        """Leave the cursor on a fresh line."""
        if self._open:
            self._stream.write("\n")
            self._open = False


def printable(text: str) -> str:
    """Return the text with a dot for whatever would steer a terminal; peers choose such text."""
    if len(text) > PRINTED_MAX:
        text = f"{text[:PRINTED_MAX]}… ({len(text)} characters)"
    return _CONTROLS.sub("·", text)


def payload_line(payload: bytes) -> str:
    """Return a whole payload as one line, with escapes for controls and what is not UTF-8."""
    return _CONTROLS.sub(_escape, payload.decode(errors="backslashreplace"))


def _escape(found: re.Match[str]) -> str:
    code = ord(found[0])  # \x80 and above stand for bytes that are not UTF-8
    return _ESCAPES.get(found[0]) or (f"\\x{code:02x}" if code < 0x80 else f"\\u{code:04x}")


def _cell(value: object) -> str:
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, int):
        return f"{value:,}"
    if isinstance(value, float):
        return f"{value:,.1f}"
    return printable(str(value)).replace("\t", "·")


def _is_number(value: object) -> bool:
    return isinstance(value, (int, float)) and not isinstance(value, bool)
