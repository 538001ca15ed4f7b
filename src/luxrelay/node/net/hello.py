"""Hello: peers exchange version, network, roles and limits right after connecting.

Each side opens its own stream, sends its hello and gets the other's in return. So each learns about
the other in one round trip, whichever dialled, and a peer without the protocol is recognised at
once. The message is one frame of JSON.

It also has the sender's time, and may be repeated to measure that again. A peer that sends no
time is not asked again.

Source: LP-6420 §1.1; decisions G32, G36, G42; requirement 20-55.
"""

import base64
import binascii
import json
import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

from luxrelay.base.parsing.text import parse_json
from luxrelay.bus.crypto.vouching import PROOF_MAX
from luxrelay.errors import HelloError
from luxrelay.gossip.roles import NodeRole
from luxrelay.node.net.records import RECORD_MAX

HELLO: Final = "/lux/relay/hello/1.0.0"
VERSION: Final = 1
HELLO_MAX: Final = 32 * 1024
"""The largest message, in bytes."""
OLDEST_RELEASE: Final = (0, 9, 0)
"""The oldest LuxRelay release that a peer may run. Other implementations are judged by `VERSION`
alone."""
_OUR_AGENT: Final = re.compile(r"luxrelay/([0-9]+)\.([0-9]+)\.([0-9]+)")
_TEXTS_MAX: Final = 8
_TEXT_MAX: Final = 64
_LIMIT_MAX: Final = 2**53 - 1


@dataclass(frozen=True, slots=True, kw_only=True)
class Hello:
    """A peer's claims about itself; only the record is signed."""

    network: str
    """The network whose topics it speaks, 1 to 64 characters."""
    version: int = VERSION
    """Version of the relay protocol."""
    roles: tuple[str, ...] = ("relay",)
    """The node's roles, at most eight; one that is no `NodeRole` is ignored."""
    agent: str = ""
    """Program and version, such as ``luxrelay/0.9.0``."""
    frame_max: int = 1024 * 1024
    """The longest frame that it accepts, in bytes."""
    inline_blob_max: int = 0
    """The longest blob that it accepts inside an announcement, in bytes."""
    passes_on: bool = False
    """Whether it derives ``headers/global`` from the namespace topics, and so needs no second copy
    of a header."""
    lazy_push: bool = False
    """Whether large messages may be forwarded to it as their ids."""
    batches: bool = False
    """Whether it accepts many headers in one envelope."""
    kzg: bool = False
    """Whether it verifies and stores blobs with KZG commitments."""
    packs: int = 1
    """The newest format of packs that its operator has allowed."""
    checks_blocks: bool = False
    """Whether it forwards only the block announcements of validators that it knows."""
    protocols: tuple[str, ...] = ()
    """Up to eight protocols that it serves, so that their streams need not wait for negotiation."""
    time_ms: int = 0
    """Its wall clock when it sent this, Unix milliseconds; 0 if it does not report it."""
    proof: bytes = b""
    """The proof that a validator vouches for it."""
    record: bytes = b""
    """Its signed peer record, when it can be dialled."""
    announces: bool = False
    """Whether the operator configured the addresses in its record."""
    names_you: bool = False
    """Whether its configuration names the receiver as a peer."""
    clash: tuple[str, ...] = ()
    """Up to 8 multiaddresses of other nodes that have the receiver's identity."""
    reached_you: bool | None = None
    """Whether the receiver's address has taken its connection; None if it has not tried."""

    def encode(self) -> bytes:
        """The message without its length."""
        text = json.dumps(
            {
                "version": self.version,
                "network": self.network,
                "roles": list(self.roles),
                "agent": self.agent,
                "limits": {"frame_max": self.frame_max, "inline_blob_max": self.inline_blob_max},
                "passes_on": self.passes_on,
                "lazy_push": self.lazy_push,
                "batches": self.batches,
                "kzg": self.kzg,
                "packs": self.packs,
                "checks_blocks": self.checks_blocks,
                "protocols": list(self.protocols),
                "time_ms": self.time_ms,
                "proof": base64.b64encode(self.proof).decode(),
                "record": base64.b64encode(self.record).decode(),
                "announces": self.announces,
                "names_you": self.names_you,
                "reached_you": self.reached_you,
                "clash": [text for text in self.clash if len(text) <= _TEXT_MAX][:_TEXTS_MAX],
            }
        )
        return text.encode()

    @classmethod
    def decode(cls, data: bytes) -> Hello:
        """Parse a hello; unknown keys are ignored.

        Raises:
            HelloError: The bytes are malformed; the only error for any input.

        """
        if len(data) > HELLO_MAX:
            raise HelloError(f"A hello of {len(data)} bytes is above {HELLO_MAX}")
        try:
            document = parse_json(data)
        except ValueError as error:
            raise HelloError("A hello is no JSON") from error
        if not isinstance(document, dict):
            raise HelloError("A hello is no JSON object")
        limits = document.get("limits", {})
        if not isinstance(limits, dict):
            raise HelloError("limits in a hello is no object", where="limits")
        return cls(
            version=_number(document, "version"),
            network=_text(document, "network", 1),
            roles=_texts(document, "roles"),
            agent=_text(document, "agent", 0),
            frame_max=_number(limits, "frame_max"),
            inline_blob_max=_number(limits, "inline_blob_max"),
            passes_on=document.get("passes_on") is True,
            lazy_push=document.get("lazy_push") is True,
            batches=document.get("batches") is True,
            kzg=document.get("kzg") is True,
            packs=_number(document, "packs") or 1,
            checks_blocks=document.get("checks_blocks") is True,
            protocols=_texts(document, "protocols"),
            time_ms=_number(document, "time_ms"),
            proof=_bytes(document, "proof", PROOF_MAX),
            record=_bytes(document, "record", RECORD_MAX),
            announces=document.get("announces") is True,
            names_you=document.get("names_you") is True,
            clash=_texts(document, "clash"),
            reached_you=said if isinstance(said := document.get("reached_you"), bool) else None,
        )

    @property
    def role(self) -> NodeRole | None:
        """The first of its roles that we know."""
        known = {str(role): role for role in NodeRole}
        return next((known[role] for role in self.roles if role in known), None)

    @property
    def release(self) -> tuple[int, ...] | None:
        """The release of LuxRelay that it runs; None for another implementation."""
        found = _OUR_AGENT.match(self.agent)
        return tuple(map(int, found.groups())) if found else None

    def objection(self, theirs: Hello) -> str:
        """Why we do not stay connected with the other side; empty when we do."""
        if theirs.version != self.version:
            return f"it speaks version {theirs.version}, not {self.version}"
        if theirs.network != self.network:
            return f"it is of network {theirs.network!r}, not {self.network!r}"
        if theirs.release is not None and theirs.release < OLDEST_RELEASE:
            release, oldest = (".".join(map(str, x)) for x in (theirs.release, OLDEST_RELEASE))
            return f"it runs luxrelay/{release}, which is too old; upgrade it to {oldest} first"
        return ""


def _number(document: Mapping[str, Any], name: str) -> int:
    value = document.get(name, 0)
    if not isinstance(value, int) or isinstance(value, bool) or not 0 <= value <= _LIMIT_MAX:
        raise HelloError(f"{name} in a hello is no number from 0 to 2^53 - 1", where=name)
    return value


def _text(document: Mapping[str, Any], name: str, minimum: int) -> str:
    value = document.get(name, "")
    if not isinstance(value, str) or not minimum <= len(value) <= _TEXT_MAX:
        raise HelloError(f"{name} in a hello is no text of {minimum} to {_TEXT_MAX}", where=name)
    return value


def _texts(document: Mapping[str, Any], name: str) -> tuple[str, ...]:
    value = document.get(name, [])
    if (
        not isinstance(value, list)
        or len(value) > _TEXTS_MAX
        or not all(isinstance(text, str) and len(text) <= _TEXT_MAX for text in value)
    ):
        raise HelloError(f"{name} in a hello is no list of up to {_TEXTS_MAX} texts", where=name)
    return tuple(value)


def _bytes(document: Mapping[str, Any], name: str, maximum: int) -> bytes:
    value = document.get(name, "")
    if not isinstance(value, str) or len(value) > 2 * maximum:
        raise HelloError(f"{name} in a hello is no text of the allowed length", where=name)
    try:
        return base64.b64decode(value, validate=True)
    except (binascii.Error, ValueError) as error:
        raise HelloError(f"{name} in a hello is no base64", where=name) from error
