"""The one reader of text that users supply, as a file or a stream.

Text is UTF-8, or UTF-16 or UTF-32 with a byte order mark; lines end with LF or CRLF, and the last
one need not end. The reader returns UTF-8 without marks and with LF. It guesses no other encoding.

Like `luxrelay.base.os.files`, it raises OSError with a text for people in ``strerror``, and the
caller says whose file it was.
"""

import codecs
import errno
import json
import re
from collections.abc import Iterable, Iterator
from itertools import pairwise
from pathlib import Path
from typing import Final, Protocol

from luxrelay.base.os.files import read_bounded

CHUNK_BYTES: Final = 64 * 1024
"""Bytes that are read from a stream at a time."""
# `cat a.txt b.txt` leaves the mark of the second file at the start of a line.
_LINE_MARKS: Final = re.compile(rb"^(?:\xef\xbb\xbf)+", re.MULTILINE)
_UNMARKED_UTF16: Final = re.compile(rb"\0\n|\n\0|(?:[\t\r -~]\0){2}")
_NUL_BYTES: Final = "NUL bytes, which suggest binary data or UTF-16 without a byte order mark"
SKIPPED_BYTES_MAX: Final = 64 * 1024 * 1024
"""How much of a long line is passed over, so that an endless one ends in an error."""


class NotTextError(OSError):
    """The bytes are no text that can be read without guessing."""

    def __init__(self, fault: str) -> None:
        """Add the remedy to ``fault``."""
        super().__init__(errno.EILSEQ, f"{fault}: save it as UTF-8")


class BinaryFile(Protocol):
    """A buffered binary file or pipe."""

    def read1(self, size: int, /) -> bytes:
        """Return the bytes that are there, and wait only when there are none."""


def read_text(path: Path, bytes_max: int, *, private: bool = False) -> str:
    """Return the text of a regular file; the arguments are those of `read_bounded`.

    Raises:
        OSError: it cannot be read, is too large, or is no text.

    """
    return decode_text(read_bounded(path, bytes_max, private=private))


def read_utf8(path: Path, bytes_max: int) -> bytes:
    """Return `to_utf8` of a regular file; the errors are those of `read_text`."""
    return to_utf8(read_bounded(path, bytes_max))


def read_stream(chunks: Iterable[bytes], bytes_max: int) -> str:
    """Return the whole text of a stream, and stop reading as soon as it is too large.

    Raises:
        OSError: it cannot be read, is too large, or is no text.

    """
    data = bytearray()
    for chunk in chunks:
        data += chunk
        if len(data) > bytes_max:
            raise OSError(errno.EFBIG, f"it is larger than {bytes_max:,} bytes")
    return decode_text(bytes(data))


def decode_text(data: bytes) -> str:
    """Return the text in the bytes of a whole file.

    Raises:
        NotTextError: they are in another encoding; names the line.

    """
    data = to_utf8(data)
    try:
        return data.decode()
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise NotTextError(f"line {line:,} is not UTF-8") from error


def to_utf8(data: bytes) -> bytes:
    """Return a whole file as UTF-8 with LF, for formats such as PEM whose comments are not read.

    Bytes that are not UTF-8 stay as they are in a file without a mark of UTF-16 or UTF-32.

    Raises:
        NotTextError: it is binary, or not in the encoding that its mark names.

    """
    data = _Transcoder().feed(data, final=True)
    if b"\0" in data:
        raise NotTextError(f"it has {_NUL_BYTES}")
    if codecs.BOM_UTF8 in data:
        data = _LINE_MARKS.sub(b"", data)
    if b"\n" not in data:
        return data.replace(b"\r", b"\n")
    if b"\r" not in data:
        return data
    return b"\n".join(line.rstrip(b"\r") for line in data.split(b"\n"))


def chunks_of(stream: BinaryFile) -> Iterator[bytes]:
    """Yield the bytes of a stream as they arrive."""
    return iter(lambda: stream.read1(CHUNK_BYTES), b"")


def read_lines(
    chunks: Iterable[bytes], line_bytes_max: int, *, cut_long: bool = False
) -> Iterator[bytes]:
    """Yield the lines of a stream; see `LineSplitter`.

    Raises:
        OSError: as it does; also with ``cut_long``, if a line goes on for `SKIPPED_BYTES_MAX` more.

    """
    splitter = LineSplitter(line_bytes_max, cut_long=cut_long)
    unended = 0
    for chunk in chunks:
        yield from splitter.feed(chunk)
        unended = 0 if b"\n" in chunk else unended + len(chunk)
        if cut_long and unended > line_bytes_max + SKIPPED_BYTES_MAX:
            raise OSError(errno.EFBIG, f"a line has no end within {unended:,} bytes")
    yield from splitter.feed(b"", final=True)


class LineSplitter:
    """Turns chunks of bytes into lines without their ends, as `to_utf8` reads them.

    Args:
        line_bytes_max: The longest line, as UTF-8.
        raw: Split at LF and change nothing else.
        cut_long: Yield the first ``line_bytes_max + 1`` bytes of a longer line and go on behind
            it, for a caller that reports bad lines one by one.

    """

    def __init__(self, line_bytes_max: int, *, raw: bool = False, cut_long: bool = False) -> None:
        self._bytes_max = line_bytes_max
        self._raw = raw
        self._cut_long = cut_long
        self._transcoder = _Transcoder()
        self._partial = bytearray()
        self._count = 0

    @property
    def unfinished(self) -> bytes:
        """The bytes after the last line's end."""
        return _LINE_MARKS.sub(b"", self._partial)

    def feed(self, chunk: bytes, *, final: bool = False) -> Iterator[bytes]:
        """Yield the lines that ``chunk`` completes; with ``final`` also one without an end.

        Raises:
            OSError: a line is too long, or no text.

        """
        data = chunk if self._raw else self._transcoder.feed(chunk, final=final)
        parts = data.split(b"\n")
        # Only the first line has a beginning in an earlier chunk.
        is_plain = self._is_plain(data)
        for part, following in pairwise(parts[:2] if is_plain else parts):
            self._append(part)
            yield self._finish(b"\n" + following[:1])
        if is_plain:
            whole = parts[1:-1]
            self._count += len(whole)
            yield from whole
        self._append(parts[-1])
        if final and (self._partial if self._raw else _LINE_MARKS.sub(b"", self._partial)):
            yield self._finish(b"")

    def _is_plain(self, data: bytes) -> bool:
        """Return whether `_finish` would neither change nor refuse any line within some bytes."""
        special = () if self._raw else (b"\0", b"\r", codecs.BOM_UTF8)
        return len(data) <= self._bytes_max and not any(each in data for each in special)

    def _append(self, part: bytes) -> None:
        self._partial += part
        # Not all that is buffered counts: a mark and a CR are still to be taken off.
        limit = self._bytes_max + len(codecs.BOM_UTF8 + b"\r")
        if len(self._partial) > limit:
            if not self._cut_long:
                raise self._too_long()
            self._partial[self._bytes_max :] = b"." * (limit + 1 - self._bytes_max)

    def _finish(self, end: bytes) -> bytes:
        """Return the buffered line; ``end`` is its LF with the byte behind it, or empty."""
        line = bytes(self._partial)
        self._partial.clear()
        if not self._raw:
            if (b"\0" in line or b"\0" in end) and _UNMARKED_UTF16.search(line + end):
                raise NotTextError(f"line {self._count + 1:,} has {_NUL_BYTES}")
            if line.startswith(codecs.BOM_UTF8):
                line = _LINE_MARKS.sub(b"", line)
            line = line.rstrip(b"\r")
            if not end and not self._count and b"\r" in line:
                raise OSError(errno.EILSEQ, "its lines end with CR alone: save it with LF or CRLF")
        if len(line) > self._bytes_max and not self._cut_long:
            raise self._too_long()
        self._count += 1
        return line[: self._bytes_max + 1]

    def _too_long(self) -> OSError:
        words = f"line {self._count + 1:,} has more than {self._bytes_max:,} bytes"
        return OSError(errno.EFBIG, words)


class _Transcoder:
    """Turns a stream that begins with a mark of UTF-16 or UTF-32 into UTF-8; passes others on."""

    def __init__(self) -> None:
        self._head: bytes | None = b""
        self._encoding = ""
        self._decoder: codecs.IncrementalDecoder | None = None

    def feed(self, chunk: bytes, *, final: bool) -> bytes:
        if self._head is not None:
            chunk = self._head + chunk
            # A mark has up to four bytes, but a short first line must not wait for a second.
            if len(chunk) < 4 and not final and b"\n" not in chunk:
                self._head = chunk
                return b""
            self._head = None
            self._encoding = json.detect_encoding(chunk)
            # These two names mean that it found a mark; others are guesses from NUL bytes. UTF-8
            # stays bytes, since a line that does not decode may still be a payload.
            if self._encoding in {"utf-16", "utf-32"}:
                self._decoder = codecs.getincrementaldecoder(self._encoding)()
        if self._decoder is None:
            return chunk
        try:
            return self._decoder.decode(chunk, final).encode()
        except UnicodeDecodeError as error:
            mark = f"{self._encoding.upper()} byte order mark"
            fault = f"it begins with a {mark} but does not decode ({error.reason})"
            raise NotTextError(fault) from error
