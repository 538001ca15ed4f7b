"""Converts typed records to JSON values and back, by their annotations.

A record is an object with all its fields, bytes are base64, and a collection is an array; a mapping
is an array of pairs. An unknown member is an error, because it could be a limit on a token. So a
field that the last release lacks is left out while it has no value.
"""

from base64 import b64decode, b64encode
from collections.abc import Callable, Mapping
from dataclasses import fields, is_dataclass
from enum import Enum
from functools import cache
from types import NoneType, UnionType
from typing import Any, Final, NamedTuple, Union, get_args, get_origin, get_type_hints

from luxrelay.bus import MsgHeader
from luxrelay.bus.model.events import Missed
from luxrelay.node.core.access.auth import Caller
from luxrelay.node.core.access.topic_limit import TopicLimit

_WITH_LOCAL_FIELDS: Final = (Caller, Missed, TopicLimit)
"""Their fields that do not count for equality refer to one relay's state."""
_NEW_FIELDS: Final = frozenset({"leases", "chained", "release_records", "chained_by", "is_paused"})
"""A relay of 0.9.0 does not know these, so they have no value on a stream to one."""


class Converter(NamedTuple):
    """Converts one type to JSON and back; on bad input, ``read`` raises a built-in error."""

    write: Callable[[Any], Any]
    read: Callable[[Any], Any]


def _exactly(kind: type, value: Any) -> Any:
    if type(value) is not kind:
        raise TypeError(kind.__name__)
    return value


def _through(inner: Converter, to: Callable[[Any], Any], back: Callable[[Any], Any]) -> Converter:
    return Converter(lambda x: inner.write(to(x)), lambda x: back(inner.read(x)))


@cache
def converter(kind: Any) -> Converter:
    """Return the converter of an annotation; raises `TypeError` for one that has none."""
    kind = getattr(kind, "__supertype__", kind)  # of a NewType
    if get_origin(kind) is not None:
        return _generic(get_origin(kind), get_args(kind))
    if kind in (bool, int, str):
        return Converter(kind, lambda x: _exactly(kind, x))
    if kind is bytes:
        return Converter(lambda x: b64encode(x).decode(), lambda x: b64decode(x, validate=True))
    if kind is MsgHeader:
        return _through(converter(bytes), MsgHeader.encode, MsgHeader.decode)
    if issubclass(kind, Enum):
        return Converter(lambda x: x.value, kind)
    return _record(kind)


def _generic(origin: Any, arguments: tuple[Any, ...]) -> Converter:
    if origin in (Union, UnionType):
        (write, read), *others = (converter(x) for x in arguments if x is not NoneType)
        if others:
            raise TypeError(arguments)
        return Converter(
            lambda x: None if x is None else write(x), lambda x: None if x is None else read(x)
        )
    if issubclass(origin, Mapping):
        return _through(_array(_tuple(arguments), list), lambda x: x.items(), dict)
    if origin is tuple and ... not in arguments:
        return _tuple(arguments)
    item = converter(arguments[0])
    return _array(item, origin if origin in (tuple, frozenset) else list)


def _array(item: Converter, make: Callable[[Any], Any]) -> Converter:
    write, read = item
    return Converter(lambda x: list(map(write, x)), lambda x: make(map(read, _exactly(list, x))))


def _tuple(kinds: tuple[Any, ...]) -> Converter:
    items = [converter(each) for each in kinds]
    return Converter(
        lambda x: [each.write(y) for each, y in zip(items, x, strict=True)],
        lambda x: tuple(each.read(y) for each, y in zip(items, _exactly(list, x), strict=True)),
    )


def _record(kind: Any) -> Converter:
    hints = get_type_hints(kind)
    if is_dataclass(kind):
        sent = (x for x in fields(kind) if x.compare or kind not in _WITH_LOCAL_FIELDS)
        hints = {each.name: hints[each.name] for each in sent if each.init}
    elif not issubclass(kind, tuple):
        raise TypeError(kind)
    members = {x: converter(hint) for x, hint in hints.items()}
    make: Callable[..., Any] = kind
    optional = _NEW_FIELDS & members.keys()

    def write(record: Any) -> dict[str, Any]:
        value = {name: each.write(getattr(record, name)) for name, each in members.items()}
        for name in optional:
            if getattr(record, name) in (None, "", {}) or getattr(record, name) is False:
                del value[name]
        return value

    return Converter(
        write,
        lambda x: make(**{name: members[name].read(y) for name, y in _exactly(dict, x).items()}),
    )
