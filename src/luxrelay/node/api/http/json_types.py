"""The types that the members of a `JsonObject` may have."""

import re
from base64 import b64decode
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final

from luxrelay.base.parsing.text import is_text
from luxrelay.base.parsing.wire import from_hex
from luxrelay.bus.constants import NAMESPACE_BYTES
from luxrelay.bus.namespace import MAX_PATH_BYTES
from luxrelay.errors import GatewayError

NUMBER_MAX: Final = 2**53 - 1
"""The largest whole number that JavaScript reads exactly."""


@dataclass(frozen=True, slots=True)
class JsonType:
    """What a member may be. ``expected`` below is how an error describes that."""

    decode: Callable[[Any, str], Any]
    """Takes a parsed value and where it is; returns the field's value or raises `GatewayError`."""
    schema: Mapping[str, Any] = field(default_factory=dict)
    """Describes the type in the OpenAPI document."""

    def then(self, convert: Callable[[Any], Any]) -> JsonType:
        """Return this type with its values converted."""
        return JsonType(lambda value, where: convert(self.decode(value, where)), self.schema)

    def or_null(self, null: object = None) -> JsonType:
        """Return a type that also takes null, as the value ``null``."""
        return JsonType(
            lambda value, where: null if value is None else self.decode(value, where),
            {"anyOf": [{"type": "null"}, self.schema]},
        )


def unchecked(**schema: Any) -> JsonType:
    """Return the type of a member that a later step checks, as `Admin` does for all transports."""
    return JsonType(lambda value, _: value, schema)


def checked(accepts: Callable[[Any], object], expected: str, **schema: Any) -> JsonType:
    """Return the type of the values that a function accepts."""

    def decode(value: Any, where: str) -> Any:
        if not accepts(value):
            raise GatewayError(f"expected {expected}", where=where)
        return value

    return JsonType(decode, schema)


def integer(low: int, high: int, expected: str = "") -> JsonType:
    """Return the type of a whole number; true, false and 1.0 are none."""
    return checked(
        lambda x: type(x) is int and low <= x <= high,
        expected or f"a whole number from {low} to {high}",
        type="integer",
        minimum=low,
        maximum=high,
    )


def string(most: int, expected: str = "") -> JsonType:
    """Return the type of text of ``most`` characters at most."""
    return checked(
        lambda x: isinstance(x, str) and len(x) <= most,
        expected or f"text of {most} characters at most",
        type="string",
        maxLength=most,
    )


def matching(pattern: re.Pattern[str], expected: str) -> JsonType:
    """Return the type of text that matches a pattern as a whole."""
    return checked(
        lambda x: isinstance(x, str) and pattern.fullmatch(x),
        expected,
        type="string",
        pattern=f"^{pattern.pattern}$",
    )


def enum(*words: str, expected: str = "") -> JsonType:
    """Return the type of one of some words."""
    return checked(lambda x: x in words, expected or " or ".join(words), enum=list(words))


def hex_string(length: int | None = None, expected: str = "") -> JsonType:
    """Return the type of bytes, perhaps of a fixed number, as hex with or without 0x."""

    def decode(value: Any, where: str) -> bytes:
        try:
            found = from_hex(value if isinstance(value, str) else "?")
        except ValueError as error:
            raise GatewayError(str(error), where=where) from None
        if length is not None and len(found) != length:
            raise GatewayError(f"expected {expected or f'{2 * length} hex digits'}", where=where)
        return found

    digits = "([0-9a-fA-F]{2})*" if length is None else f"[0-9a-fA-F]{{{2 * length}}}"
    return JsonType(decode, {"type": "string", "pattern": f"^(0x)?{digits}$"})


def array(item: JsonType, most: int, *, indexed: bool = False) -> JsonType:
    """Return the type of a list, as a tuple; with ``indexed`` an error names the item's index."""

    def decode(value: Any, where: str) -> tuple[Any, ...]:
        if not isinstance(value, list) or len(value) > most:
            raise GatewayError(f"expected a list of {most} at most", where=where)
        if indexed:
            return tuple([item.decode(x, f"{where}[{index}]") for index, x in enumerate(value)])
        return tuple([item.decode(x, where) for x in value])

    return JsonType(decode, {"type": "array", "items": item.schema, "maxItems": most})


def mapping(
    key: JsonType, item: JsonType, most: int, keys_are: str, *, indexed: bool = False
) -> JsonType:
    """Return the type of an object used as a map; with ``indexed`` an error names the key."""

    def decode(value: Any, where: str) -> dict[Any, Any]:
        if not isinstance(value, dict) or len(value) > most:
            raise GatewayError(f"expected an object of {most} {keys_are} at most", where=where)
        return {
            key.decode(name, where): item.decode(x, f"{where}.{name}" if indexed else where)
            for name, x in value.items()
        }

    schema = {"propertyNames": key.schema, "additionalProperties": item.schema}
    return JsonType(decode, {"type": "object", **schema, "maxProperties": most})


def _base64(value: Any, where: str) -> bytes:
    if isinstance(value, str):
        with suppress(ValueError):
            return b64decode(value, validate=True)
    raise GatewayError("expected base64", where=where)


BOOLEAN: Final = checked(lambda x: isinstance(x, bool), "true or false", type="boolean")
HEX: Final = hex_string()
_BASE64_PATTERN: Final = "^([A-Za-z0-9+/]{4})*([A-Za-z0-9+/]{2}==|[A-Za-z0-9+/]{3}=)?$"
BASE64: Final = JsonType(
    _base64, {"type": "string", "contentEncoding": "base64", "pattern": _BASE64_PATTERN}
)
NAMESPACE_ID: Final = hex_string(NAMESPACE_BYTES)
TOPIC: Final = checked(
    lambda x: isinstance(x, str) and is_text(x) and 0 < len(x.encode()) <= MAX_PATH_BYTES,
    f"a topic of 1 to {MAX_PATH_BYTES} bytes",
    type="string",
    minLength=1,
)
GROUP_ORDER: Final = checked(
    lambda x: isinstance(x, bool) or x == "key", "true, false or key", enum=[False, True, "key"]
)
GROUP_START: Final = checked(
    lambda x: x in ("earliest", "latest") or (type(x) is int and 0 < x <= NUMBER_MAX),
    "earliest, latest or Unix milliseconds",
    oneOf=[{"enum": ["earliest", "latest"]}, integer(1, NUMBER_MAX).schema],
)
