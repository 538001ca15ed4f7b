"""Text that a command reads from standard input, or from a file that may be a pipe."""

import argparse
import errno
import select
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from luxrelay.base.parsing.text import is_text
from luxrelay.base.parsing.textfile import CHUNK_BYTES, LineSplitter, chunks_of, read_stream
from luxrelay.bus.constants import MAX_BLOB_BYTES
from luxrelay.errors import InputError

_BATCH_BYTES: Final = 1024 * 1024
"""Bytes that are read ahead of what the command has finished with."""
_BATCH_LINES: Final = 4096
"""Lines after which no further chunk is read ahead."""
_HINTS: Final[dict[int | None, str]] = {
    errno.EFBIG: "`luxrelay channel send` carries a larger file",
    errno.EILSEQ: "--raw sends the bytes unchanged",
}


def stdin_chunks() -> Iterator[bytes]:
    """Yield the bytes of standard input as they arrive."""
    buffer = getattr(sys.stdin, "buffer", None)
    if buffer is None:  # a program that calls main() has put text in its place
        yield sys.stdin.read().encode(errors="surrogateescape")
        return
    # Unbuffered: a thread that waits inside the buffer's lock aborts the interpreter at its exit.
    stream = getattr(buffer, "raw", buffer)
    while (chunk := stream.read(CHUNK_BYTES)) != b"":
        if chunk is None:  # the parent process made the descriptor non-blocking
            select.select([stream], [], [])
        else:
            yield chunk


def _line_batches(*, raw: bool) -> Iterator[list[bytes]]:
    """Yield the lines of standard input in batches; a batch ends where reading on would wait.

    Raises:
        InputError: a line is too long or no text; the lines before it have been yielded.

    """
    splitter = LineSplitter(MAX_BLOB_BYTES, raw=raw)
    batch: list[bytes] = []
    size = 0
    try:
        for chunk in stdin_chunks():
            for line in splitter.feed(chunk):
                batch.append(line)  # noqa: PERF402  the lines before a bad one are kept
            size += len(chunk)
            full = size >= _BATCH_BYTES or len(batch) >= _BATCH_LINES
            if batch and (full or not _stdin_ready()):
                yield batch
                batch, size = [], 0
        batch += splitter.feed(b"", final=True)
    except OSError as error:
        if batch:
            yield batch
        hint = _HINTS.get(error.errno, "")
        raise InputError(f"{error.strerror}", where="standard input", hint=hint) from error
    if batch:
        yield batch


def add_raw(parser: argparse.ArgumentParser) -> None:
    """Add --raw to a command that publishes the lines of standard input."""
    parser.add_argument(
        "--raw",
        action="store_true",
        help=(
            "split standard input at LF and change nothing else (default: decode it as UTF-8 or "
            "UTF-16, and drop a byte order mark and a CR at the end of a line)"
        ),
    )


def payload_batches(*, raw: bool) -> Iterator[list[bytes]]:
    """Yield `_line_batches`, and warn of the first line that is not UTF-8 unless ``raw``.

    Such a line is sent as it is: its encoding cannot be known, and programs pipe in bytes.
    """
    count, warned = 0, raw
    for batch in _line_batches(raw=raw):
        is_fine = warned or _is_utf8(b"\n".join(batch))
        for number, line in enumerate(() if is_fine else batch, count + 1):
            if not _is_utf8(line):
                warned = True
                print(
                    f"luxrelay: line {number:,} is not UTF-8; such lines are sent unchanged; save "
                    "text as UTF-8, or give --raw for bytes",
                    file=sys.stderr,
                )
                break
        count += len(batch)
        yield batch


def _is_utf8(data: bytes) -> bool:
    return is_text(data.decode(errors="surrogateescape"))


def _stdin_ready() -> bool:
    try:
        return bool(select.select([sys.stdin], [], [], 0)[0])
    except OSError, ValueError:  # Windows selects on sockets only
        return False


def input_name(given: str) -> str:
    """Return what an error calls the input of `read_input`."""
    return "standard input" if given == "-" else given[:64]


def read_input(given: str, bytes_max: int) -> str:
    """Return the text of the file that an argument names, or of standard input for ``-``.

    Raises:
        InputError: it cannot be read, is too large, or is no text.

    """
    try:
        if given == "-":
            return read_stream(stdin_chunks(), bytes_max)
        with Path(given).open("rb") as file:
            return read_stream(chunks_of(file), bytes_max)
    except (OSError, ValueError) as error:
        raise InputError(
            f"cannot read it: {getattr(error, 'strerror', None) or 'it is not a file name'}",
            where=input_name(given),
            hint="give the text itself, the name of a file that holds it, or -",
        ) from error


def confirmed(question: str) -> bool:
    """Ask a question at the terminal; without one the answer is no."""
    if not sys.stdin.isatty():
        return False
    print(f"{question} [y/N] ", end="", file=sys.stderr, flush=True)
    return sys.stdin.readline().strip().lower() in {"y", "yes"}
