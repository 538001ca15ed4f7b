"""The payload and attributes of a log record, and of the handler's own notices."""

import logging
import math
import socket
import time
from collections.abc import Sequence
from datetime import UTC, datetime
from functools import lru_cache
from typing import Final

from luxrelay.bus.records.fields import Row
from luxrelay.bus.records.pack import decode_attributes, encode_attributes
from luxrelay.client.core.activity import LOG
from luxrelay.errors import BusArgumentError, ClientArgumentError

TEXT_BYTES_MAX: Final = 1024 * 1024
_VALUE_BYTES_MAX: Final = 1024
"""The size limit of the value of each attribute that the handler itself adds."""
_FIELDS_MAX: Final = 32
_FIELDS_BYTES_MAX: Final = 12 * 1024
"""What the 16 KiB of a record's attributes leave beside the handler's own."""
_OWN_NAMES: Final = frozenset({"level", "logger", "time", "truncated", "dropped", "repeated"})


def _cut(data: bytes, bytes_max: int) -> bytes:
    return data if len(data) <= bytes_max else data[:bytes_max].decode(errors="ignore").encode()


def _encoded(value: object) -> bytes:
    """Return the bytes of an attribute's value; no value may keep its record out of the log."""
    try:
        text = str(value)
    except Exception:  # noqa: BLE001 - the application's own __str__
        text = f"<unprintable {type(value).__name__}>"
    return text.replace("\0", "\\x00").encode(errors="backslashreplace")


def _entry(name: str, data: bytes, bytes_max: int) -> bytes:
    """Return one attribute of an envelope; a value that is too long ends with a mark."""
    if len(data) > bytes_max:
        mark = b"...[cut from %d bytes]" % len(data)
        data = _cut(data, bytes_max - len(mark)) + mark
    return b"%c%b%b%b" % (len(name), name.encode(), len(data).to_bytes(2), data)


def _attribute(name: str, value: object) -> bytes:
    return _entry(name, _encoded(value), _VALUE_BYTES_MAX)


def _field_attributes(values: dict[str, bytes]) -> list[bytes]:
    """Return all values whole if they fit together; otherwise each may have an equal share."""
    share = _FIELDS_BYTES_MAX
    if sum(map(len, values)) + sum(map(len, values.values())) > _FIELDS_BYTES_MAX:
        share //= len(values)
    return [_entry(name, data, share - len(name)) for name, data in values.items()]


@lru_cache(maxsize=256)
def _standard_parts(level: str, logger: str, second: int) -> tuple[bytes, bytes]:
    """Return the three standard attributes, as the bytes before and after the microseconds."""
    moment = datetime.fromtimestamp(second, UTC).isoformat(timespec="microseconds")
    values = {"level": level, "logger": logger, "time": moment}
    before, _, after = b"".join(map(_attribute, values, values.values(), strict=False)).rpartition(
        b"000000"
    )
    return before, after


def _attributes(level: str, logger: str, created_s: float, more: Sequence[bytes]) -> bytes:
    """Encode as `encode_attributes` does, without its checks, which would double a call's cost."""
    second = math.floor(created_s)
    before, after = _standard_parts(level, logger, second)
    micros = min(round((created_s - second) * 1e6), 999_999)
    return b"%c%b%06d%b%b" % (3 + len(more), before, micros, after, b"".join(more))


def drop_notice(count: int, why: str) -> Row:
    """Return the record that says how many others were dropped."""
    words, more = f"{count} log records were dropped: {why}", [_attribute("dropped", count)]
    return words.encode(errors="replace"), _attributes("WARNING", LOG.name, time.time(), more)


def dropped_in(row: Row) -> int:
    """Return the count of a `drop_notice`; 0 for any other record."""
    return int(decode_attributes(row[1]).get("dropped", 0))


def as_repeated(row: Row) -> Row:
    """Return a record with the attribute that says that a relay may have it already."""
    return row[0], encode_attributes({**decode_attributes(row[1]), "repeated": "true"})


class RecordEncoder:
    """Makes rows of log records; `LogHandler` describes the arguments."""

    def __init__(self, fields: Sequence[str], *, host: bool | str) -> None:
        if not isinstance(host, bool | str):
            raise ClientArgumentError("True, False or a name is expected", where="host")
        name = socket.gethostname() if host is True else host
        self._host = [_attribute("host", name)] if name else []
        self._fields = _checked_fields(fields, _OWN_NAMES | {"host"} if name else _OWN_NAMES)

    def row(self, record: logging.LogRecord, text: str) -> Row:
        """Return the payload and the attributes of a record with this formatted text."""
        payload, more = text.encode(errors="backslashreplace"), self._host.copy()
        if len(payload) > TEXT_BYTES_MAX:  # the relay would refuse a larger record
            more.append(_attribute("truncated", len(payload)))
            payload = _cut(payload, TEXT_BYTES_MAX)
        if self._fields:
            given = ((name, getattr(record, name, None)) for name in self._fields)
            more += _field_attributes({name: _encoded(x) for name, x in given if x is not None})
        return payload, _attributes(str(record.levelname), str(record.name), record.created, more)


def _checked_fields(fields: object, reserved: frozenset[str]) -> list[str]:
    if not isinstance(fields, list | tuple | set | frozenset) or len(fields) > _FIELDS_MAX:
        what = f"a list of up to {_FIELDS_MAX} names is expected"
        raise ClientArgumentError(what, where="fields", hint='give ["user_id"], for example')
    for name in fields:
        if not isinstance(name, str):
            raise ClientArgumentError(f"{name!r:.80} is not a name", where="fields")
        if name in reserved:
            what = f"the handler sets the attribute {name} itself"
            raise ClientArgumentError(what, where="fields", hint="rename the field")
        try:
            encode_attributes({name: ""})
        except BusArgumentError as error:
            raise ClientArgumentError(error.what, where=f"fields: {name!a:.80}") from None
    return list(dict.fromkeys(fields))
