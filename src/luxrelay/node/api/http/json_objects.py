"""Declare a JSON object that clients send; its decoder and its JSON Schema follow from that.

    class Example(JsonObject):
        topic: str = json_field(TOPIC)
        ack_wait_ms: int = json_field(integer(100, 60_000), 30_000)

    Example.decode({"topic": "/jobs", "ackWaitMs": 500}, "example")

`json_types.py` has the types of the members. The values come from `parsed_json`, which has refused
repeated members, deep nesting and lone surrogates.

Source: docs/development/decisions/0011-json-without-msgspec.md.
"""

import re
from collections.abc import Callable, Mapping
from dataclasses import MISSING, dataclass, field, fields
from typing import Any, ClassVar, NamedTuple, Self, dataclass_transform

from luxrelay.base.parsing.text import clean
from luxrelay.errors import GatewayError
from luxrelay.node.api.http.json_types import JsonType
from luxrelay.node.core.config import GatewayConfig

_Type = JsonType | Callable[[GatewayConfig], JsonType]


def json_field(kind: _Type, default: Any = MISSING, *, name: str = "") -> Any:
    """Declare a member of a `JsonObject`.

    Args:
        kind: Its type, or a function that returns it if a setting limits the member.
        default: The field's value if the member is absent; without one it is required.
        name: Its name in JSON, if that is not the field's name in camel case.

    """
    metadata = {"type": kind, "name": name}
    if isinstance(default, dict):
        return field(default_factory=default.copy, metadata=metadata)
    return field(default=default, metadata=metadata)


def undecoded(declared_by: type[JsonObject] | None = None) -> Any:
    """Declare a field that collects members for a later step: those of a class, or all others."""
    names = None if declared_by is None else frozenset(declared_by.members)
    return field(metadata={"collects": names})


class _Declared(NamedTuple):
    field: str
    type: _Type


@dataclass_transform(kw_only_default=True, frozen_default=True)
class JsonObject:
    """A subclass is a frozen dataclass whose `json_field`s are the members of the object.

    It may also extend the dataclass that `Relay` takes, and then needs no conversion.
    """

    ignored: ClassVar[tuple[str, ...]] = ()
    """Members that are allowed and not read."""
    members: ClassVar[Mapping[str, _Declared]]
    """Maps the members' names in JSON to their declarations."""
    required: ClassVar[frozenset[str]]
    names: ClassVar[frozenset[str]]
    """All that are allowed."""
    _collectors: ClassVar[Mapping[str, frozenset[str] | None]]

    def __init_subclass__(cls) -> None:
        members, required, collectors = {}, set(), {}
        declared: Any = dataclass(frozen=True, kw_only=True)(cls)
        for each in fields(declared):
            if "collects" in each.metadata:
                collectors[each.name] = each.metadata["collects"]
            elif "type" in each.metadata:
                name = each.metadata["name"] or re.sub("_(.)", lambda x: x[1].upper(), each.name)
                members[name] = _Declared(each.name, each.metadata["type"])
                if each.default is each.default_factory is MISSING:
                    required.add(name)
        cls.members, cls.required, cls._collectors = members, frozenset(required), collectors
        cls.names = frozenset(members).union(cls.ignored, *filter(None, collectors.values()))

    @classmethod
    def decode(cls, value: Any, where: str = "", config: GatewayConfig | None = None) -> Self:
        """Return the object in a parsed value; ``config`` is needed if a setting limits a member.

        Raises:
            GatewayError: it is invalid; its ``where`` is the given one and the member's name.

        """
        cls.check_names(value, where)
        prefix, found = where and f"{where}.", {}
        for name, (field_name, kind) in cls.members.items():
            if name in value:
                fixed = kind if isinstance(kind, JsonType) else _resolved(kind, config)
                found[field_name] = fixed.decode(value[name], prefix + name)
        for field_name, names in cls._collectors.items():
            taken = value.keys() - cls.names if names is None else value.keys() & names
            found[field_name] = {name: value[name] for name in taken}
        return cls(**found)

    @classmethod
    def has_names(cls, value: object) -> bool:
        """Return whether a value is an object with all required members and no unknown one."""
        return isinstance(value, dict) and cls.required <= value.keys() <= cls.names

    @classmethod
    def check_names(cls, value: Any, where: str) -> None:
        """Raise `GatewayError` unless `has_names`; a subclass may put that in its own words."""
        if cls.has_names(value):
            return
        if not isinstance(value, dict):
            raise GatewayError("expected an object", where=where)
        if missing := cls.missing(value):
            raise GatewayError("a member is missing", where=f"{where}.{missing}")
        if None not in cls._collectors.values():
            unknown = min(value.keys() - cls.names)
            raise GatewayError("an unknown member", where=f"{where}.{clean(unknown, 40)}")

    @classmethod
    def missing(cls, value: Mapping[str, Any]) -> str | None:
        """Return the first required member that an object lacks."""
        return next((x for x in cls.members if x in cls.required and x not in value), None)

    @classmethod
    def schema(cls) -> dict[str, Any]:
        """Return the JSON Schema."""
        return {
            "type": "object",
            "properties": {name: _resolved(x.type).schema for name, x in cls.members.items()},
            "required": [name for name in cls.members if name in cls.required],
            "additionalProperties": False,
        }


def _resolved(kind: _Type, config: GatewayConfig | None = None) -> JsonType:
    if isinstance(kind, JsonType):
        return kind
    assert config is not None
    return kind(config)


class SocketMessage(JsonObject):
    """A message of ``luxrelay.v1`` that the multiplexed WebSocket carries too."""

    ignored = ("type",)

    @classmethod
    def check_names(cls, value: Any, where: str) -> None:
        """Name an unknown member before any other fault, since a newer client then omits it."""
        if unknown := value.keys() - cls.names:
            raise GatewayError("an unknown member", where=f"{where}.{min(unknown)[:40]}")
        if missing := cls.missing(value):
            # Its type refuses null, and says what it expects.
            _resolved(cls.members[missing].type).decode(None, f"{where}.{missing}")
        super().check_names(value, where)
