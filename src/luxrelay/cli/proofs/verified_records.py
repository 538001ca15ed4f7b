"""The file of `verify --records`: it gets its name only once the verdict is known."""

import json
import tempfile
from base64 import b64encode
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, BinaryIO

from luxrelay.base.os import fs
from luxrelay.base.os.files import write_whole
from luxrelay.base.parsing.wire import to_hex
from luxrelay.bus.encryption.records import is_encrypted
from luxrelay.bus.header import MsgHeader
from luxrelay.bus.records.envelope import read_envelope
from luxrelay.bus.records.excerpt import Excerpt
from luxrelay.bus.records.pack import record_id, rows_of
from luxrelay.bus.records.record import records_of
from luxrelay.bus.seals.lines import time_text
from luxrelay.cli.options.envelope import key_json
from luxrelay.errors import BusArgumentError, InputError


class VerifiedRecords:
    """Collects the lines in a file without a name, of which even a killed process leaves nothing.

    Its methods raise `InputError`.
    """

    def __init__(self, path: Path, draft: BinaryIO) -> None:
        self._path = path
        self._draft = draft

    def add(self, header: MsgHeader, blob: bytes | Excerpt) -> None:
        """Take the records of a message."""
        # A key without an address has no valid signature either, so the export fails.
        with _writing(self._path), suppress(BusArgumentError):
            self._draft.writelines(json.dumps(x).encode() + b"\n" for x in _lines(header, blob))

    def publish(self) -> None:
        """Write the file."""
        with _writing(self._path):
            self._draft.seek(0)
            write_whole(self._path, iter(lambda: self._draft.read(1024 * 1024), b""), fresh=True)


@contextmanager
def verified_records(path: Path) -> Iterator[VerifiedRecords]:
    """Yield the collector for a file that does not exist yet; raises `InputError`."""
    if fs.exists(path):
        hint = "remove it, so that it cannot be taken for the result of this check"
        raise InputError("the file for the records exists", where=str(path), hint=hint)
    with _writing(path):
        draft = tempfile.TemporaryFile(dir=path.parent)  # noqa: SIM115  closed below
    try:
        yield VerifiedRecords(path, draft)
    finally:
        with suppress(OSError):  # after a full disk, which has been reported
            draft.close()


@contextmanager
def _writing(path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        what = f"the records cannot be written: {error.strerror or error}"
        raise InputError(what, where=str(path)) from error


def _lines(header: MsgHeader, blob: bytes | Excerpt) -> Iterator[dict[str, Any]]:
    # A pack that has excerpts says nothing else in its envelope.
    found = None if isinstance(blob, Excerpt) else read_envelope(blob)
    message = {
        "time": time_text(header.timestamp),
        "timestamp": header.timestamp,
        "sender": header.sender_address.hex(),
        "seq": header.seq,
        "id": None,
        "retry": bool(found and found[0].retry),
    }
    is_plain = not (isinstance(blob, Excerpt) or rows_of(blob))
    for record in records_of(blob):
        index = record.index
        yield message | {
            "id": record.id,
            "contentId": to_hex(
                header.content_id if is_plain else record_id(header.content_id, index)
            ),
            "index": index,
            "attributes": dict(record.attributes),
            **key_json(record.key, deleted=record.deleted),
            **_content(record.payload),
        }


def _content(payload: bytes) -> dict[str, str]:
    if is_encrypted(payload):
        return {"ciphertext": b64encode(payload).decode()}
    try:
        return {"text": payload.decode()}
    except UnicodeDecodeError:
        return {"base64": b64encode(payload).decode()}
