"""The planner's check of messages that not every relay has; tasks use `rows.decode`."""

import logging
from collections.abc import Sequence
from contextlib import closing, suppress
from itertools import islice
from typing import Final

from luxrelay.bus import MsgHeader, verify_headers
from luxrelay.bus import constants as c
from luxrelay.bus.header import check_wire_blob
from luxrelay.bus.records.excerpt import Excerpt
from luxrelay.errors import BusArgumentError, HeaderError, ProofError
from luxrelay.spark.rows.rules import lane_of
from luxrelay.spark.source.options import SourceOptions
from luxrelay.spark.source.relays.asking import ask_each
from luxrelay.spark.source.relays.headers import message_near
from luxrelay.sync.messages import WireMessage
from luxrelay.sync.rpc.client import RelaySyncClient

_SAMPLE_HEADS: Final = 1_000
"""Heads of a relay among which a stored message is looked for."""


class Verifier:
    """Checks structure, lane and signature, and warns once of each relay that serves a bad copy."""

    def __init__(self, options: SourceOptions) -> None:
        self._options = options
        self._knows_network = options.rows != "raw" or bool(options.bound_network)
        self._is_bound = False
        self.named: set[str] = set()
        """The relays that have served an invalid message."""

    def valid(
        self, relay: str, parent: bytes, messages: Sequence[WireMessage], *, payloads: bool = False
    ) -> list[WireMessage]:
        """Return the valid ones among some messages of one namespace, whose parent is given."""
        decoded = [(x, y) for x in messages if (y := _header(x, parent, payloads=payloads))]
        signed = verify_headers((header for _, header in decoded), self._options.bound_network)
        self._knows_network |= any(signed)
        if not all(signed) and self._cannot_verify():
            signed = [True] * len(decoded)
        found = [message for (message, _), good in zip(decoded, signed, strict=True) if good]
        if len(found) < len(messages) and relay not in self.named:
            self.named.add(relay)
            kept = set(map(id, found))
            bad = next(each for each in messages if id(each) not in kept)
            warn_of_bad_copy(relay, bad.namespace_id, bad.seq, "it is not what its sender signed")
        return found

    def _cannot_verify(self) -> bool:
        """Return whether signatures are bound to a network whose name raw reads are not given.

        That is so if no relay can show a message whose signature is valid without a name.
        """
        if not (self._knows_network or self._is_bound):
            shown, _ = ask_each(self._options, self._options.relays, _has_unbound_signature)
            self._knows_network = any(shown.values())
            self._is_bound = not self._knows_network
        return not self._knows_network


def _has_unbound_signature(_relay: str, client: RelaySyncClient) -> bool:
    with closing(client.list_heads()) as heads:
        head = next((x for x in islice(heads, _SAMPLE_HEADS) if x.earliest_seq), None)
    found = message_near(client, head, head.earliest_seq) if head else []
    headers = (_header(each, each.namespace_id, payloads=False) for each in found)
    return any(verify_headers(filter(None, headers)))


def _header(message: WireMessage, parent: bytes, *, payloads: bool) -> MsgHeader | None:
    with suppress(HeaderError, ProofError):
        header = MsgHeader.decode(message.header)
        if payloads and message.excerpt:
            Excerpt.decode(header, message.excerpt)
        if is_of_lane(message, parent) and not (
            payloads and message.blob and not check_wire_blob(header, message.blob).accepted
        ):
            return header
    return None


def is_of_lane(message: WireMessage, parent: bytes) -> bool:
    """Return whether a message has the key of its lane; any key may sign for another namespace."""
    header, begin = message.header, c.OFFSET_KEY_LEN + 2
    name = header[c.OFFSET_NAMESPACE : c.OFFSET_SEQ]
    key = header[begin : begin + int.from_bytes(header[c.OFFSET_KEY_LEN : begin])]
    try:
        return parent in {name, b""} or lane_of(parent, key) == name
    except BusArgumentError:
        return False


def warn_of_bad_copy(relay: str, namespace: bytes, seq: int, reason: str) -> None:
    """Name a relay that has served an invalid message."""
    logging.getLogger("luxrelay.archive").warning(
        "source luxrelay: relay %s has served an invalid copy of sequence %d of %s: %s",
        relay, seq, namespace.hex(), reason,
    )  # fmt: skip
