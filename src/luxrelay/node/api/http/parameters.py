"""The parameters of a route, with their schemas and parsers."""

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from luxrelay.base.parsing.wire import from_hex
from luxrelay.bus.model.history import CURSOR, whole_bound
from luxrelay.bus.topics.patterns import NAME_BYTES_MAX, TopicPattern
from luxrelay.errors import BusArgumentError, GatewayError


@dataclass(frozen=True, slots=True)
class ParameterForm:
    """A form of text in a path or query."""

    schema: Mapping[str, Any]
    """Describes the parameter as JSON Schema."""
    parse: Callable[[str], Any]
    """Text to value; raises ValueError with what was expected."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Param:
    """A parameter of a route."""

    name: str
    place: str = "query"
    """``query``, ``path`` or ``header``."""
    kind: ParameterForm
    sentence: str
    default: Any = None
    """Value when it is not given."""
    required: bool = False


def whole(minimum: int, maximum: int) -> ParameterForm:
    """Return the form of a whole number."""

    def parse(text: str) -> int:
        if not re.fullmatch(r"[0-9]{1,20}", text, re.ASCII) or not minimum <= int(text) <= maximum:
            raise ValueError(f"a whole number from {minimum} to {maximum}")
        return int(text)

    return ParameterForm({"type": "integer", "minimum": minimum, "maximum": maximum}, parse)


def hex_of(length: int) -> ParameterForm:
    """Return the form of ``length`` bytes in hex digits, with or without 0x."""
    pattern = f"(0x)?[0-9a-fA-F]{{{2 * length}}}"

    def parse(text: str) -> bytes:
        if not re.fullmatch(pattern, text, re.ASCII):
            raise ValueError(f"{2 * length} hex digits")
        return from_hex(text)

    return ParameterForm({"type": "string", "pattern": f"^{pattern}$"}, parse)


def several(form: ParameterForm, maximum: int) -> ParameterForm:
    """Return the form of values that have a pattern, with commas between them."""
    one = form.schema["pattern"].strip("^$")

    def parse(text: str) -> list[Any]:
        if text.count(",") >= maximum:
            raise ValueError(f"{maximum} values at most")
        return [form.parse(each) for each in text.split(",")]

    pattern = f"^{one}(,{one}){{0,{maximum - 1}}}$"
    return ParameterForm({"type": "string", "pattern": pattern}, parse)


def cursor_of(maximum: int) -> ParameterForm:
    """Return the form of a cursor: what an answer gave, in hex digits."""

    def parse(text: str) -> bytes:
        if not re.fullmatch(rf"([0-9a-f]{{2}}){{0,{maximum}}}", text, re.ASCII):
            raise GatewayError("bad cursor: it is not from a response", where="query cursor")
        return bytes.fromhex(text)

    return ParameterForm({"type": "string", "pattern": f"^([0-9a-f]{{2}}){{0,{maximum}}}$"}, parse)


def _history_bound(text: str) -> bytes:
    if not (found := CURSOR.fullmatch(text.removeprefix("0x").lower())):
        raise ValueError("the cursor of a page or a message")
    return bytes.fromhex(whole_bound(found[1], int(found[2] or "0", 16)))


HISTORY_CURSOR: Final = ParameterForm(
    {"type": "string", "pattern": f"^(0x)?{CURSOR.pattern.replace('a-f', 'a-fA-F')}$"},
    _history_bound,
)


def text_of(minimum: int, maximum: int) -> ParameterForm:
    """Return the form of free text."""

    def parse(text: str) -> str:
        if not minimum <= len(text) <= maximum or "\0" in text:
            raise ValueError(f"{minimum} to {maximum} characters")
        return text

    schema = {
        "type": "string",
        "minLength": minimum,
        "maxLength": maximum,
        "pattern": "^[^\\x00]*$",
    }
    return ParameterForm(schema, parse)


def one_of(*words: str) -> ParameterForm:
    """Return the form of one of some words."""

    def parse(text: str) -> str:
        if text not in words:
            raise ValueError("one of " + ", ".join(words))
        return text

    return ParameterForm({"type": "string", "enum": list(words)}, parse)


def _flag(text: str) -> bool:
    if text not in {"true", "false"}:
        raise ValueError("true or false")
    return text == "true"


FLAG: Final = ParameterForm({"type": "boolean"}, _flag)


def decode_pattern(value: object, where: str = "query pattern") -> TopicPattern:
    """Return a pattern of topics; raises `GatewayError` for anything else."""
    try:
        return TopicPattern.parse(value)
    except BusArgumentError as error:
        raise GatewayError(error.what, where=where, hint=error.hint) from None


_PART: Final = r"(\*|[^/*]*)"
PATTERN: Final = ParameterForm(
    {
        "type": "string",
        "minLength": 1,
        "maxLength": NAME_BYTES_MAX,
        "pattern": rf"^({_PART}/)*({_PART}|\*\*)$",
    },
    decode_pattern,
)


def parsed(params: tuple[Param, ...], found: Mapping[str, Mapping[str, str]]) -> dict[str, Any]:
    """Return the values of a route's parameters.

    Args:
        params: What the route takes.
        found: Place to names and texts.

    Raises:
        GatewayError: one is missing, unknown or of another form.

    """
    values: dict[str, Any] = {}
    for param in params:
        text = found[param.place].get(param.name)
        if text is None:
            if param.required or param.place == "path":
                raise GatewayError("a parameter is missing", where=f"{param.place} {param.name}")
            values[param.name] = param.default
            continue
        try:
            values[param.name] = param.kind.parse(text)
        except ValueError as error:
            raise GatewayError(f"expected {error}", where=f"{param.place} {param.name}") from error
    known = {param.name for param in params if param.place == "query"}
    for name in found["query"]:
        if name not in known:
            raise GatewayError(
                "a parameter that this call does not have",
                where=f"query {name[:40]!r}",
                hint=f"Its query parameters: {', '.join(sorted(known)) or 'none'}.",
            )
    return values
