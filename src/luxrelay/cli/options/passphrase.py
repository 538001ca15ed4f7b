"""Passphrases of key files: from a file, or asked for on a terminal; never an argument."""

import argparse
import getpass
import sys
import unicodedata
from codecs import BOM_UTF8
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from luxrelay.base.parsing.textfile import chunks_of, decode_text, read_lines
from luxrelay.bus import SigningKey
from luxrelay.bus.files.keystore import PASSPHRASE_BYTES_MAX
from luxrelay.cli.options.arguments import local_path
from luxrelay.errors import InputError, KeyFileError, UsageError
from luxrelay.keyfile import needs_passphrase, read_key_file


def add_passphrase_file(parser: argparse.ArgumentParser) -> None:
    """Add --passphrase-file to a command that reads a key file."""
    parser.add_argument(
        "--passphrase-file",
        type=local_path,
        metavar="FILE",
        help="file whose first line is the key's passphrase (default: prompt on a terminal)",
    )


def open_key(path: Path, passphrase_file: Path | None) -> SigningKey:
    """Return the key of ``path``; its passphrase comes from the file or from the terminal.

    Raises:
        KeyFileError: see `luxrelay.keyfile.read_key_file`.
        InputError: the passphrase file cannot be read.

    """
    if passphrase_file is not None:
        return _open_with_file(path, passphrase_file)
    if sys.stdin.isatty() and needs_passphrase(path):
        typed = _bytes(getpass.getpass(f"Passphrase of {path}: "))
        return _open_with_any(path, [typed, BOM_UTF8 + typed])
    return read_key_file(path)


def _open_with_file(path: Path, passphrase_file: Path) -> SigningKey:
    """Open a key, also one that was encrypted with the undecoded bytes of the passphrase file.

    Such a passphrase includes a byte order mark, and has UTF-16 without one read as
    UTF-8. The file may have been saved again since, so the mark is tried in any case.
    """
    saved = bytearray()
    try:
        passphrase = _first_line(passphrase_file, saved)
    except InputError:
        with suppress(KeyFileError):
            return read_key_file(path, _undecoded(saved))
        raise
    return _open_with_any(path, [passphrase, _undecoded(saved), BOM_UTF8 + passphrase])


def _undecoded(saved: bytearray) -> bytes:
    """Return the first line of a passphrase file as it is; empty unless that is UTF-8."""
    try:
        return _bytes(saved.partition(b"\n")[0].decode().rstrip("\r"))
    except UnicodeDecodeError:
        return b""


def _open_with_any(path: Path, passphrases: list[bytes]) -> SigningKey:
    """Return the key that one of the passphrases opens, or raise the error of the first."""
    first, *others = dict.fromkeys(passphrases)
    try:
        return read_key_file(path, first)
    except KeyFileError as error:
        for passphrase in others:
            with suppress(KeyFileError):
                return read_key_file(path, passphrase)
        if first != first.strip():  # `echo hush > file` in cmd.exe leaves one
            error.hint = f"the space at the passphrase's start or end is part of it; {error.hint}"
        raise


def read_passphrase(path: Path) -> bytes:
    """Return the first line of a file as a passphrase.

    Raises:
        InputError: it cannot be read, is no text, or its first line is empty or too long.

    """
    return _first_line(path, bytearray())


def _first_line(path: Path, saved: bytearray) -> bytes:
    """Return the passphrase, and add the bytes read to ``saved``: a pipe can be read only once."""

    def chunks() -> Iterator[bytes]:
        with path.open("rb") as file:
            for chunk in chunks_of(file):
                saved.extend(chunk)
                yield chunk

    try:
        passphrase = _bytes(decode_text(next(read_lines(chunks(), PASSPHRASE_BYTES_MAX), b"")))
    except OSError as error:
        raise InputError(
            f"cannot read the passphrase: {error.strerror}", where=str(path)
        ) from error
    if not 1 <= len(passphrase) <= PASSPHRASE_BYTES_MAX:
        raise InputError(
            f"the first line must have 1 to {PASSPHRASE_BYTES_MAX} bytes", where=str(path)
        )
    return passphrase


def ask_new_passphrase() -> bytes:
    """Return a passphrase that was typed twice.

    Raises:
        UsageError: there is no terminal, or the two differ.

    """
    if not sys.stdin.isatty():
        raise UsageError(
            "no terminal to prompt on", where="--passphrase", hint="--passphrase-file FILE"
        )
    first = getpass.getpass("New passphrase: ")
    if first != getpass.getpass("Once more: "):
        raise UsageError("the two passphrases differ", where="--passphrase")
    return _bytes(first)


def _bytes(text: str) -> bytes:
    """Return one form of a text that keyboards and editors compose differently."""
    return unicodedata.normalize("NFC", text).encode()
