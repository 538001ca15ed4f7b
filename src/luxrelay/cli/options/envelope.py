"""The options for a message's attributes, and how commands show an envelope."""

import argparse
from typing import Any

from luxrelay.base.parsing.text import json_text
from luxrelay.bus.records.envelope import MessageEnvelope, read_envelope, unwrap
from luxrelay.errors import UsageError


def add_attributes(parser: argparse.ArgumentParser) -> None:
    """Add the option that `chosen_attributes` reads."""
    parser.add_argument(
        "--attribute",
        action="append",
        default=[],
        metavar="NAME=VALUE",
        help="text that is signed with the payload; repeatable",
    )


def chosen_attributes(arguments: argparse.Namespace) -> dict[str, str] | None:
    """Return the attributes that were given; None for none."""
    attributes: dict[str, str] = {}
    for given in arguments.attribute:
        name, equals, value = given.partition("=")
        if not equals or name in attributes:
            what = "the name is given twice" if equals else "expected NAME=VALUE"
            raise UsageError(what, where=f"--attribute {name!a:.80}")
        attributes[name] = value
    return attributes or None


def envelope_json(blob: bytes | None) -> dict[str, Any]:
    """Return the member that describes a blob's envelope, for a command that prints the blob."""
    if (found := read_envelope(blob or b"")) is None:
        return {}
    return {"envelope": _members(found[0]) | {"bytes": found[1]}}


def labelled(blob: bytes) -> tuple[bytes, str]:
    """Return a blob's payload, and its envelope as one line to follow it; empty if it has none."""
    envelope, payload = unwrap(blob)
    shown = {name: x for name, x in _members(envelope).items() if x} if envelope else {}
    return payload, f"  {json_text(shown)}" if shown else ""


def key_json(key: str | None, *, deleted: bool) -> dict[str, Any]:
    """Return the members for a record's key and its deletion, as far as it has them."""
    return {name: value for name, value in (("key", key), ("deleted", deleted)) if value}


def _members(envelope: MessageEnvelope) -> dict[str, Any]:
    return {
        "id": envelope.id,
        "delayMs": envelope.delay_ms,
        "retry": envelope.retry,
        "attributes": envelope.attributes,
        **key_json(envelope.key, deleted=envelope.deleted),
        **({"pack": True} if envelope.pack else {}),
    }
