"""The options that give records a key or an id, also from a field of each line of JSON."""

import argparse
import json
from collections.abc import Iterable, Iterator
from typing import Any, Final

from luxrelay.base.parsing.text import clean
from luxrelay.bus.records.fields import Row, encode_fields
from luxrelay.client.core.envelope import RECORD_BYTES_MAX, checked_cell
from luxrelay.client.core.lanes.pending import PendingRecords
from luxrelay.errors import BusArgumentError, ClientArgumentError, InputError, UsageError

_HINT: Final = "the messages before it are published; go on from this one"
_DECODER: Final = json.JSONDecoder(parse_int=str, object_pairs_hook=tuple)
"""Reads a whole number as its digits, and an object as a tuple of its members."""


def add_record_fields(parser: argparse.ArgumentParser) -> None:
    """Add the options that `RecordFields` reads, beside --id."""
    parser.add_argument(
        "--id-field", metavar="NAME", help="take each message's id from this field of its JSON"
    )
    parser.add_argument(
        "--record-key",
        metavar="TEXT",
        help="what the messages are about, such as an order's number; --key is the signing key",
    )
    parser.add_argument(
        "--key-field",
        metavar="NAME",
        help="take each message's record key from this field of its JSON",
    )
    parser.add_argument(
        "--delete",
        action="store_true",
        help="in place of a payload, publish that the record key has no value any more",
    )


class RecordFields:
    """Makes the arguments of `Client.send`, from those that all messages share.

    Raises:
        UsageError: the options contradict each other.
    """

    def __init__(self, arguments: argparse.Namespace, shared: dict[str, Any]) -> None:
        self._shared = shared
        names = {"id": arguments.id_field, "key": arguments.key_field}
        self._names = {option: name for option, name in names.items() if name is not None}
        self._lines = 0
        self._noun = "line" if arguments.file is None and not arguments.text else "message"
        for option, other in (("id", "--id"), ("key", "--record-key")):
            if option in self._names and shared[option] is not None:
                raise UsageError(f"give {other} or --{option}-field, not both", where=other)
        if arguments.delete and "key" not in self._names:
            if shared["key"] is None:
                hint = "give --record-key or --key-field"
                raise UsageError("a deletion needs a record key", where="--delete", hint=hint)
            if arguments.text or arguments.file is not None or self._names:
                hint = "give no TEXT, --file or --id-field"
                raise UsageError("a deletion has no payload", where="--delete", hint=hint)

    def is_message(self, line: bytes) -> bool:
        """Return whether a line is published; among lines of JSON a blank one is left out."""
        return not self._names or bool(line.strip())

    def calls(self, lines: Iterable[bytes]) -> Iterator[tuple[bytes, dict[str, Any]]]:
        """Yield the payload and the options for each message among the next lines.

        Raises:
            InputError: a line lacks a field, or the value is no key or id.
        """
        for line in lines:
            self._lines += 1
            if not self._names:
                yield line, self._shared
            elif self.is_message(line):
                yield self._call(line)

    def pending(self, lines: list[bytes]) -> Iterator[PendingRecords]:
        """Yield the same messages as `calls` does, together; they must have no sidecar.

        The messages before a line that cannot be sent come before its error.
        """
        delay_ms = 1000 * self._shared["delay_s"]
        if not self._names and max(map(len, lines)) <= RECORD_BYTES_MAX:
            self._lines += len(lines)
            cell = _cell(b"", self._shared)
            yield PendingRecords(lines.copy(), [cell] * len(lines) if cell else None, delay_ms)
            return
        rows: list[Row] = []
        try:
            for payload, options in self.calls(lines):
                rows.append((payload, _cell(payload, options)))
        except InputError, ClientArgumentError:
            yield PendingRecords.of_rows(rows, delay_ms)
            raise
        yield PendingRecords.of_rows(rows, delay_ms)

    def _call(self, line: bytes) -> tuple[bytes, dict[str, Any]]:
        try:
            found = _values(line, self._names)
            encode_fields(**found)
        except (BusArgumentError, ValueError) as error:
            what = error.what if isinstance(error, BusArgumentError) else str(error)
            raise InputError(what, where=f"{self._noun} {self._lines:,}", hint=_HINT) from None
        return b"" if self._shared["deleted"] else line, self._shared | found


def _cell(payload: bytes, options: dict[str, Any]) -> bytes:
    return checked_cell(
        payload, options["attributes"], options["id"], options["key"], deleted=options["deleted"]
    )


def _values(line: bytes, names: dict[str, str]) -> dict[str, Any]:
    """Return the named fields of a line; only they must be unambiguous, as the rest is payload."""
    try:
        members = _DECODER.decode(line.decode(errors="surrogateescape"))
    except (ValueError, RecursionError) as error:
        raise ValueError(f"it is not JSON: {error}") from None
    if not isinstance(members, tuple):
        members = ()
    values = {}
    for option, name in names.items():
        found = [value for member, value in members if member == name]
        if not found:
            raise ValueError(f"it is no JSON object with the field {clean(name)!r}")
        if len(found) > 1:
            raise ValueError(f"it has the field {clean(name)!r} twice")
        if not isinstance(found[0], str):
            raise ValueError(f"the field {clean(name)!r} is neither text nor a whole number")  # noqa: TRY004
        values[option] = found[0]
    return values
