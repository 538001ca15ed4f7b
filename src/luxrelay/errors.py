"""Exceptions of LuxRelay, grouped by who is at fault.

    LuxRelayError
      LocalError        the caller broke a rule: fix the call
      RemoteError       a peer or a file broke a rule: drop it, count it
      ResourceError     a resource failed: disk, port, key file, Java, jar

Each exception carries a stable ``code`` from ``CATALOGUE``; its text is one line: what was wrong;
where; what to do. A verdict on a message is a value (`luxrelay.bus.Verdict`), not an exception.

Source: decisions J10.
"""

import errno
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from types import MappingProxyType
from typing import Any, Final


@dataclass(frozen=True, slots=True)
class ErrorEntry:
    """One row of the error catalogue."""

    code: str
    """Stable identifier, such as ``store.locked``; programs may rely on it."""
    meaning: str
    """What happened, in one sentence."""
    remedy: str
    """What the reader can do about it."""


_ENTRIES: Final = (
    ErrorEntry(
        "bus.argument",
        "An argument is out of range or has the wrong length.",
        "Check the argument against the docstring of the call.",
    ),
    ErrorEntry(
        "bus.header",
        "The bytes or JSON are not a valid LP-6411 header.",
        "Drop the message; `luxrelay header decode` names the field.",
    ),
    ErrorEntry(
        "bus.policy",
        "The bytes are not a canonical policy, or the document may not take effect.",
        "Encode the policy again; its encoding must be canonical and its version must increase.",
    ),
    ErrorEntry(
        "bus.fee",
        "The bytes are not a fee proof of a known kind and version.",
        "Drop the message; `luxrelay fees --help` shows how a proof is made.",
    ),
    ErrorEntry(
        "bus.quota",
        "No available prepaid quota covers the message; a relay would reject it with code 1007.",
        "Ask an issuer for a quota; `luxrelay fees show` says what one covers and what is left.",
    ),
    ErrorEntry(
        "bus.sidecar",
        "The bytes are not a TFHESidecarV1 container.",
        "Drop the sidecar and count it against the peer.",
    ),
    ErrorEntry(
        "bus.finality",
        "The bytes are not a finality statement from a trusted signer.",
        "Check the file, its signer and its number.",
    ),
    ErrorEntry(
        "bus.proof",
        "The file is not a proof, or it fails verification.",
        "Do not rely on it; ask its maker for the unchanged file.",
    ),
    ErrorEntry(
        "bus.commitment",
        "The bytes are not a valid container of KZG commitments or polynomials.",
        "Drop the message; its sender must build it again.",
    ),
    ErrorEntry(
        "bus.key",
        "The bytes of the signing key do not match the signature scheme.",
        "Check the scheme byte and the key length.",
    ),
    ErrorEntry(
        "bus.kzg",
        "KZG commitments cannot be made or checked here.",
        "Install the extra: pip install 'luxrelay[kzg]'.",
    ),
    ErrorEntry(
        "gossip.argument",
        "A gossip parameter or argument is out of range.",
        "See the limits in the docstring of GossipParams.",
    ),
    ErrorEntry(
        "gossip.topic",
        "The text is not a LuxRelay topic.",
        "Topics read /lux/<network>/relay/<type>/<identifier>.",
    ),
    ErrorEntry(
        "gossip.envelope",
        "The bytes are not a RelayMessageV1 envelope or its payload.",
        "Drop the message and count it against the peer.",
    ),
    ErrorEntry(
        "gossip.rpc",
        "The bytes are not a libp2p pubsub RPC, or exceed its limits.",
        "Drop the frame and count it against the peer.",
    ),
    ErrorEntry(
        "store.argument",
        "A query or configuration value of the store is out of range.",
        "See the limits in the docstring of the call.",
    ),
    ErrorEntry(
        "store.closed",
        "The store is closed.",
        "Open it again with RelayStore.open.",
    ),
    ErrorEntry(
        "store.locked",
        "Another process has the data folder open.",
        "Stop the other relay, or give this one its own data folder.",
    ),
    ErrorEntry(
        "store.foreign",
        "The folder is not empty and is not a LuxRelay store.",
        "Choose an empty folder; nothing was changed in this one.",
    ),
    ErrorEntry(
        "store.version",
        "The store was written by a newer LuxRelay.",
        "Upgrade this relay; an older version must not open the data.",
    ),
    ErrorEntry(
        "store.corrupt",
        "The database failed its checks.",
        "Run `luxrelay node repair --config FILE`, or `luxrelay store repair FOLDER --out NEW`.",
    ),
    ErrorEntry(
        "store.io",
        "The disk refused a read or a write.",
        "Check free space, permissions and the health of the disk.",
    ),
    ErrorEntry(
        "store.full",
        "The store, or the quota of a namespace, is full.",
        "Wait until messages expire; the operator can raise the limit or shorten the time to live.",
    ),
    ErrorEntry(
        "sync.argument",
        "A sync call was given values out of range.",
        "See the limits in the docstring of the call.",
    ),
    ErrorEntry(
        "sync.reconcile",
        "A peer's reconciliation message is invalid.",
        "Reconcile with another peer; the failure was recorded.",
    ),
    ErrorEntry(
        "sync.remote",
        "A relay sent an unusable response to a sync call.",
        "Try another relay; the failure was recorded.",
    ),
    ErrorEntry(
        "sync.protocol",
        "A relay's response violates the protocol.",
        "Try another relay; this one was penalised.",
    ),
    ErrorEntry(
        "sync.unreachable",
        "A relay cannot be reached or did not answer in time.",
        "Check the address, the port and that the relay is running.",
    ),
    ErrorEntry(
        "sync.port",
        "The sync port cannot be opened.",
        "Choose a free port or stop the process that holds it.",
    ),
    ErrorEntry(
        "channel.argument",
        "A setting or argument of a reliable channel is invalid.",
        "See the limits in the docstring of the call.",
    ),
    ErrorEntry(
        "channel.wire",
        "The bytes are not a reliable-channel message, or exceed its limits.",
        "Drop it; nothing needs to be done.",
    ),
    ErrorEntry(
        "channel.segment",
        "The bytes are not a segment of the configured revision.",
        "Drop it; all participants of a channel must use the same revision.",
    ),
    ErrorEntry(
        "channel.cipher",
        "A message does not decrypt with the channel's key.",
        "Drop it; check that all participants use the same key.",
    ),
    ErrorEntry(
        "channel.closed",
        "The channel is closed.",
        "Open it again with create_reliable_channel.",
    ),
    ErrorEntry(
        "channel.full",
        "The channel has reached its limit of unacknowledged data.",
        "Wait for acknowledgements, or raise the limit in SdsConfig.",
    ),
    ErrorEntry(
        "channel.locked",
        "The state of this sender in this channel is in use elsewhere.",
        "Give each participant its own sender id and state file.",
    ),
    ErrorEntry(
        "channel.state",
        "The saved state of the channel cannot be read or written.",
        "Check the disk and the encryption key; a newer version may have written it.",
    ),
    ErrorEntry(
        "channel.messaging",
        "The channel's transport did not accept a message.",
        "Check that the relay is running; the channel retries automatically.",
    ),
    ErrorEntry(
        "channel.refused",
        "The channel's transport rejected a message permanently.",
        "Read the reason; sending the same message again will not help.",
    ),
    ErrorEntry(
        "net.address",
        "A network address cannot be parsed.",
        "Use a multiaddress such as /ip4/127.0.0.1/tcp/9640.",
    ),
    ErrorEntry(
        "net.port",
        "The gossip port cannot be opened.",
        "Choose a free port or stop the process that holds it.",
    ),
    ErrorEntry(
        "net.frame",
        "A peer sent a frame that is malformed or larger than the limit.",
        "The stream is reset; nothing needs to be done.",
    ),
    ErrorEntry(
        "net.hello",
        "A peer's hello cannot be read.",
        "The peer is disconnected; update the older of the two relays.",
    ),
    ErrorEntry(
        "net.record",
        "The bytes are not a peer record signed by the peer that it describes.",
        "The record is dropped; nothing needs to be done.",
    ),
    ErrorEntry(
        "net.bans",
        "The file of banned peers cannot be read or written.",
        "Check the permissions of the data folder and its disk; the bans in memory stay in force.",
    ),
    ErrorEntry(
        "net.dial",
        "A peer cannot be reached.",
        "Check its address; the relay retries automatically.",
    ),
    ErrorEntry(
        "node.config",
        "The configuration cannot be used.",
        "Correct the named line; `luxrelay node init --out FILE` writes a file with every key.",
    ),
    ErrorEntry(
        "node.key",
        "A key file cannot be read or must not be used.",
        "See `luxrelay keys new --help`.",
    ),
    ErrorEntry(
        "node.port",
        "The HTTP port cannot be opened.",
        "Choose a free port or stop the process that holds it.",
    ),
    ErrorEntry(
        "gateway.request",
        "The gateway cannot understand the request.",
        "Correct the named part; /openapi.json describes every call.",
    ),
    ErrorEntry(
        "gateway.token",
        "The call needs a token that this relay knows.",
        "Send `Authorization: Bearer TOKEN`; `luxrelay node token new` makes one.",
    ),
    ErrorEntry(
        "gateway.scope",
        "The token does not allow this call.",
        "Use a token with the scope named in the message, or one that allows the topic.",
    ),
    ErrorEntry(
        "gateway.origin",
        "The request's origin or host name is not allowed.",
        "Add it to `gateway.cors_origins` or `gateway.hosts`.",
    ),
    ErrorEntry(
        "gateway.absent",
        "The path or the resource does not exist.",
        "Check the path and the id; the message may have expired.",
    ),
    ErrorEntry(
        "gateway.method",
        "The path does not support this method.",
        "Use one of the methods in the Allow header.",
    ),
    ErrorEntry(
        "gateway.timeout",
        "The client was too slow to send its request.",
        "Send the request without pauses.",
    ),
    ErrorEntry(
        "gateway.size",
        "The request is larger than the gateway allows.",
        "Send a smaller request; /v1/limits lists the limits.",
    ),
    ErrorEntry(
        "gateway.media",
        "The call does not accept this content type.",
        "Send one of the content types that /openapi.json lists.",
    ),
    ErrorEntry(
        "gateway.no_table",
        "The topic does not keep the newest record of each record key.",
        "Set keep_latest = true for it, at every relay.",
    ),
    ErrorEntry(
        "gateway.format",
        "The answer has a pack of a format that the reader has not announced.",
        "Upgrade the reader, or read single records from /v1/events.",
    ),
    ErrorEntry(
        "gateway.range",
        "The requested range is outside the blob.",
        "Request bytes below the length in Content-Range.",
    ),
    ErrorEntry(
        "gateway.refused",
        "The relay rejected the message.",
        "Read the receipt: its code and reason say why.",
    ),
    ErrorEntry(
        "gateway.conflict",
        "Another message already has this sequence number.",
        "Sign the message with the sequence number in the receipt.",
    ),
    ErrorEntry(
        "gateway.rate",
        "The caller exceeded its rate limit.",
        "Wait as long as Retry-After says.",
    ),
    ErrorEntry(
        "gateway.busy",
        "The relay is too busy to accept the request.",
        "Try again after a second.",
    ),
    ErrorEntry(
        "gateway.impaired",
        "The relay has a trouble that keeps it from giving this service.",
        "Use another relay; this one's /healthz has the remedy.",
    ),
    ErrorEntry(
        "gateway.replicas",
        "A message is stored, but too few relays signed for it in time.",
        "Publish the same message again; check that the relays named are up and connected.",
    ),
    ErrorEntry(
        "gateway.slow",
        "The subscriber reads too slowly.",
        "Read faster; subscribe again after the last position.",
    ),
    ErrorEntry(
        "gateway.fault",
        "The relay failed to handle the request.",
        "See the relay's log.",
    ),
    ErrorEntry(
        "gateway.tokens",
        "The token file cannot be used.",
        "Correct or remove the named file, then make new tokens.",
    ),
    ErrorEntry(
        "client.argument",
        "An argument of a client call is invalid.",
        "See the limits in the docstring of the call.",
    ),
    ErrorEntry(
        "client.unreachable",
        "The relay's gateway cannot be reached or did not answer in time.",
        "Check the address, the port, TLS, and that the relay is running with a gateway.",
    ),
    ErrorEntry(
        "client.remote",
        "The relay sent an unusable response.",
        "Try another relay; this one is faulty or is not a LuxRelay gateway.",
    ),
    ErrorEntry(
        "client.refused",
        "The relay refused the call.",
        "The message has the relay's code and reason; `luxrelay doctor --gateway` shows more.",
    ),
    ErrorEntry(
        "client.erased",
        "An operator has erased the newest record of the record key.",
        "Treat the key as having no value; a new record gives it one again.",
    ),
    ErrorEntry(
        "decryption.no_owner",
        "The topic is encrypted, and this reader has not named its owner.",
        "Give the owner's address with owners= or --owner, and a reader's signing key with key= or "
        "--key.",
    ),
    ErrorEntry(
        "decryption.not_listed",
        "The topic is encrypted, and this signing key was never listed as a reader.",
        "Give a reader's signing key with key= or --key, or have the owner run `luxrelay readers "
        "add`.",
    ),
    ErrorEntry(
        "decryption.removed",
        "The topic is encrypted, and its owner has removed this signing key from the readers.",
        "Ask the owner; `luxrelay readers add --past` also gives it what it has missed.",
    ),
    ErrorEntry(
        "decryption.earlier",
        "The record was encrypted before this reader was added.",
        "The owner can give it the past with `luxrelay readers add --past`.",
    ),
    ErrorEntry(
        "decryption.unknown_key",
        "The record belongs to a version of the owner's policy that no relay shows.",
        "Check the owner's address, or list more relays; if `luxrelay policy show` lists a lost "
        "version, the owner repeats the last `luxrelay readers` command.",
    ),
    ErrorEntry(
        "decryption.damaged",
        "The record is damaged, or was not encrypted for a key of the topic.",
        "No reader can open it; ask its sender.",
    ),
    ErrorEntry(
        "client.publish",
        "Messages of a publisher or channel were refused, or are not stored yet.",
        "Fix the cause named in the message, then publish the refused messages again.",
    ),
    ErrorEntry(
        "client.replicas",
        "A message is stored, but by fewer trusted relays than were asked for.",
        "Publish the same signed message again; check that the relays are up and connected.",
    ),
    ErrorEntry(
        "client.no_reply",
        "No reply to a request came in time; the request may have been handled.",
        "Check that a responder is running, with the same reply topic and a correct clock.",
    ),
    ErrorEntry(
        "client.request_failed",
        "The responder answered a request with a failure.",
        "Correct the request if the reason names a fault of it; otherwise see the responder's log.",
    ),
    ErrorEntry(
        "client.file",
        "A file of contexts, positions or a publisher's state cannot be used.",
        "Check the path and the permissions, repair the file, or use another one.",
    ),
    ErrorEntry(
        "archive.argument",
        "An option of the archive is missing or out of range.",
        "See `luxrelay archive --help`.",
    ),
    ErrorEntry(
        "archive.setup",
        "Spark cannot start here.",
        "Run `luxrelay doctor`; it names the missing part.",
    ),
    ErrorEntry(
        "archive.foreign",
        "The folder is not empty and is not a LuxRelay archive.",
        "Choose an empty folder; nothing was changed in this one.",
    ),
    ErrorEntry(
        "archive.data_loss",
        "A relay deleted messages before the archive read them.",
        "Read another relay. To accept it, run once with failOnDataLoss=false or --allow-loss.",
    ),
    ErrorEntry(
        "archive.segment",
        "A segment file or its folder cannot be read.",
        "Move it out of the folder, or replace it with an intact copy.",
    ),
    ErrorEntry(
        "archive.unconfirmed",
        "An erasure has left a file that another Delta writer may be about to commit.",
        "Run it again when that writer has ended; if it was killed, add --only-writer.",
    ),
    ErrorEntry(
        "archive.busy",
        "Another process is writing to the archive.",
        "Wait for it to finish; a single writer ensures that each message is stored once.",
    ),
    ErrorEntry(
        "archive.failed",
        "Spark failed, or a table or the archive's folder cannot be used.",
        "Run it again: written data is kept and is not written twice.",
    ),
    ErrorEntry(
        "testing.foreign",
        "The program under test cannot be run, or does not speak the line protocol.",
        "It must answer each input line, a JSON object, with one such line.",
    ),
    ErrorEntry(
        "sim.scenario",
        "The scenario of a simulation is not well-formed.",
        "Correct the named key; `luxrelay sim list` shows the built-in scenarios.",
    ),
    ErrorEntry(
        "sim.recording",
        "The file is not a router recording, or another version made it.",
        "Record again with `luxrelay sim run --record`.",
    ),
    ErrorEntry(
        "sim.run",
        "A simulation exceeded its resource limits.",
        "Simulate fewer nodes, fewer messages or less time.",
    ),
    ErrorEntry(
        "sim.plots",
        "Plots cannot be drawn here.",
        "Install the extra: in a clone of LuxRelay, uv pip install -c constraints.txt '.[plots]'.",
    ),
    ErrorEntry(
        "cli.usage",
        "The command's arguments are invalid.",
        "See --help of the command.",
    ),
    ErrorEntry(
        "cli.input",
        "An input file cannot be used.",
        "Check the path, and the line if one is named.",
    ),
    ErrorEntry(
        "cli.not_installed",
        "The command needs an extra that is not installed.",
        "With Python 3.14, in a clone, uv pip install -c constraints.txt '.[node]'.",
    ),
    ErrorEntry(
        "cli.demo",
        "The demo could not finish.",
        "Read the named log; run `luxrelay doctor`.",
    ),
)

CATALOGUE: Final[dict[str, ErrorEntry]] = {entry.code: entry for entry in _ENTRIES}
"""Every error code with its meaning and remedy; docs/reference/errors.md is made from it."""


class LuxRelayError(Exception):
    """Base of all errors; catch one of the three branches below instead.

    Args:
        what: What was wrong, as the beginning of a sentence.
        where: The file, line, field, peer or address concerned; may be empty.
        hint: What to do; by default the catalogue's remedy.
        code: A code of ``CATALOGUE``; by default the class's own.
    """

    default_code: str = ""

    def __init__(
        self, what: str, *, where: str = "", hint: str | None = None, code: str | None = None
    ) -> None:
        """Compose the one-line text from its three parts."""
        self.code = code or self.default_code
        self.what = what
        self.where = where
        self.hint = CATALOGUE[self.code].remedy if hint is None else hint
        super().__init__(what, where, self.hint, self.code)

    def __str__(self) -> str:
        """What was wrong; where; what to do."""
        return "; ".join(part.rstrip(".") for part in (self.what, self.where, self.hint) if part)

    def __reduce__(self) -> tuple[object, ...]:
        """Support pickling, which carries errors from Spark executors to the driver."""
        return (_rebuild, (type(self), self.what, self.where, self.hint, self.code))


def cannot_listen(error: BaseException | str) -> str:
    """Return the error text for a listener that cannot open its port."""
    return f"cannot listen: {getattr(error, 'strerror', None) or error}"


def listen_hint(error: BaseException) -> str | None:
    """Return a hint for a listen error; None for a port in use, which the catalogue covers."""
    number = getattr(error, "errno", None) or 0
    if number == errno.EADDRNOTAVAIL or number < 0:  # below zero: a name that is not resolved
        return "give an address of this machine, such as 127.0.0.1 or 0.0.0.0"
    return "choose a port above 1023" if number == errno.EACCES else None


def _rebuild(
    kind: type[LuxRelayError], what: str, where: str, hint: str, code: str
) -> LuxRelayError:
    return kind(what, where=where, hint=hint, code=code)


class LocalError(LuxRelayError, ValueError):
    """The caller broke a rule: fix the call."""


class RemoteError(LuxRelayError):
    """A peer or a file broke a rule: drop it, count it, perhaps score the peer."""


class ResourceError(LuxRelayError):
    """A local resource failed: disk, port, key file, Java or jar."""


class BusArgumentError(LocalError):
    """An argument of a `luxrelay.bus` call is out of range."""

    default_code = "bus.argument"


class HeaderError(RemoteError):
    """Invalid header bytes or JSON; ``verdict_code`` is the `luxrelay.bus.Code` number."""

    default_code = "bus.header"
    verdict_code: int = 0


class ProofError(RemoteError):
    """A proof or a seal is malformed or fails verification."""

    default_code = "bus.proof"


class PolicyError(RemoteError):
    """A policy is not canonical, or a policy document may not replace the current one."""

    default_code = "bus.policy"


class FeeError(RemoteError):
    """A fee proof is malformed."""

    default_code = "bus.fee"


class QuotaError(LocalError):
    """No quota covers the message: spent, expired, or for another namespace or owner."""

    default_code = "bus.quota"


class SidecarError(RemoteError):
    """A TFHE sidecar is malformed."""

    default_code = "bus.sidecar"


class FinalityError(RemoteError):
    """A finality statement is malformed or may not be applied."""

    default_code = "bus.finality"


class CommitmentError(RemoteError):
    """A KZG container or its polynomials are malformed."""

    default_code = "bus.commitment"


class KeyFormatError(RemoteError):
    """Key bytes do not match their signature scheme."""

    default_code = "bus.key"


class KzgUnavailableError(ResourceError):
    """The KZG extra is missing, or its trusted setup is not the ceremony's."""

    default_code = "bus.kzg"


class GossipArgumentError(LocalError):
    """A gossip parameter or argument is out of range."""

    default_code = "gossip.argument"


class TopicError(RemoteError):
    """The text is not a LuxRelay topic."""

    default_code = "gossip.topic"


class EnvelopeError(RemoteError):
    """An envelope, announcement or hint is malformed."""

    default_code = "gossip.envelope"


class RpcError(RemoteError):
    """A pubsub RPC is malformed or exceeds a limit."""

    default_code = "gossip.rpc"


class StoreArgumentError(LocalError):
    """A query or configuration value of the store is out of range."""

    default_code = "store.argument"


class StoreError(ResourceError):
    """A store operation failed; ``code`` says why."""

    default_code = "store.io"


class SyncArgumentError(LocalError):
    """An argument of a sync call is out of range."""

    default_code = "sync.argument"


class SyncRemoteError(RemoteError):
    """A relay's response to a sync call cannot be used."""

    default_code = "sync.remote"
    unimplemented: bool = False
    """Whether the relay does not implement the call."""


class SyncProtocolError(SyncRemoteError):
    """A relay's response violates the protocol."""

    default_code = "sync.protocol"


class ReconcileError(RemoteError):
    """A reconciliation message violates the protocol."""

    default_code = "sync.reconcile"


class SyncUnreachableError(ResourceError):
    """A relay cannot be reached, or a sync port cannot be opened."""

    default_code = "sync.unreachable"
    retry_after_ms: int = 0
    """Milliseconds to wait before retrying a busy relay; 0 if it did not say."""


class ChannelArgumentError(LocalError):
    """A setting or argument of a reliable channel is invalid."""

    default_code = "channel.argument"


class ChannelWireError(RemoteError):
    """A message of a reliable channel is malformed."""

    default_code = "channel.wire"


class SegmentError(RemoteError):
    """The bytes are not a segment of the configured revision."""

    default_code = "channel.segment"


class CipherError(RemoteError):
    """A message does not decrypt with the channel's key."""

    default_code = "channel.cipher"


class ChannelError(ResourceError):
    """A channel operation failed; ``code`` says why."""

    default_code = "channel.closed"


class MessagingError(ResourceError):
    """A channel's transport did not accept a message; ``channel.refused`` if it never will."""

    default_code = "channel.messaging"


class AddressError(LocalError):
    """A network address that cannot be parsed."""

    default_code = "net.address"


class NetError(ResourceError):
    """A port cannot be opened, or a peer cannot be reached."""

    default_code = "net.dial"


class FrameError(RemoteError):
    """A frame is malformed or too large."""

    default_code = "net.frame"


class HelloError(RemoteError):
    """A peer's hello is malformed."""

    default_code = "net.hello"


class RecordError(RemoteError):
    """A peer record is malformed, or not signed by the peer that it describes."""

    default_code = "net.record"


class ConfigError(LocalError):
    """A configuration that cannot be used; ``where`` names file and line."""

    default_code = "node.config"


class KeyFileError(ResourceError):
    """A key file that cannot be read or must not be used."""

    default_code = "node.key"


class NodeError(ResourceError):
    """The relay cannot start or continue."""

    default_code = "node.port"


class GatewayError(RemoteError):
    """A gateway call failed; ``code`` says why."""

    default_code = "gateway.request"
    retry_after_ms: int = 0
    """Milliseconds to wait before retrying; 0 if unknown."""
    exceeded: str = ""
    """The limit behind a ``gateway.rate``: ``requests``, ``bytes``, ``burst`` or ``cpu``. It is
    empty for other codes."""


class TokenFileError(ResourceError):
    """A token file that cannot be read or written."""

    default_code = "gateway.tokens"


class ClientArgumentError(LocalError):
    """An argument of a `luxrelay.client` call is invalid, or the client is not open."""

    default_code = "client.argument"


class ClientUnreachableError(ResourceError):
    """A gateway that cannot be reached."""

    default_code = "client.unreachable"
    came: bytes = b""
    """The part of the response body that had arrived."""
    unsent: bool = False
    """The call failed for want of a connection."""


class ClientRemoteError(RemoteError):
    """A gateway's response cannot be used."""

    default_code = "client.remote"


class ClientRefusedError(RemoteError):
    """A gateway refused the call; ``status`` is the HTTP status, ``problem`` the body."""

    default_code = "client.refused"
    status: int = 0
    problem: Mapping[str, object] = MappingProxyType({})
    retry_after: float | None = None
    """Seconds to wait before retrying; None if the relay did not say."""
    unsent: bool = False
    """The call failed for want of a connection, which a proxy refused."""
    renewable: bool = False
    """The token was refused, and its function, file or context may have another one later."""


class KeyErasedError(RemoteError, KeyError):
    """An operator has erased the newest record of a key in a table."""

    default_code = "client.erased"


class KeyOverwrittenError(ClientRemoteError):
    """The newest record of a key in a table is of a sender whom the reader does not admit."""

    key: str = ""
    """The record key."""


class DecryptionError(RemoteError):
    """A record of an encrypted topic does not open for this reader."""

    default_code = "decryption.damaged"

    @classmethod
    def of(cls, reason: str, where: str = "") -> DecryptionError:
        """Return the error for a `reason`."""
        meaning = CATALOGUE[code := f"decryption.{reason}"].meaning
        return cls(meaning[0].lower() + meaning[1:-1], where=where, code=code)

    @property
    def reason(self) -> str:
        """``no_owner``, ``not_listed``, ``removed``, ``earlier``, ``unknown_key``, ``damaged``."""
        return self.code.removeprefix("decryption.")


class PublishError(RemoteError):
    """Messages that a relay has not stored; ``where`` has the counts."""

    default_code = "client.publish"
    verdict_code: int = 0
    """`luxrelay.bus.Code` of the refusal; 0 after a timeout or a refused token."""
    payloads: Sequence[bytes] = ()
    """The messages that the publisher has given up with this error, and sends no more."""
    topics: Sequence[str] = ()
    """The topic of each of ``payloads``."""
    options: Sequence[Mapping[str, Any]] = ()
    """The attributes, id, key and delay of each, as keyword arguments of ``publish``."""
    withdrawn: bool = False
    """Whether the message of ``publish`` or ``send`` is not stored and never will be, so publishing
    it again makes no duplicate. If False, it may be stored already, or later."""
    unsent: Any = None
    """A table of the rows that ``send_arrow`` has not queued. None of them is among
    ``payloads``."""
    budget: Any = None
    """If a user's budget is full, this has its ``unit``, ``limit``, ``excess`` and
    ``frees_in_ms``."""


class ReplicationError(PublishError):
    """A message has too few valid storage receipts so far."""

    default_code = "client.replicas"
    copies: int = 0
    """How many trusted relays have signed for the message that has the fewest."""
    receipts: Sequence[Any] = ()
    """The `luxrelay.client.Receipt` of each message of a single call, with ``stored_by``."""


class RequestTimeoutError(RemoteError):
    """No reply to a request came in time; the request may have been handled."""

    default_code = "client.no_reply"


class RequestFailedError(RemoteError):
    """The responder answered a request with a failure."""

    default_code = "client.request_failed"
    reason: str = ""
    """What the responder gave to ``fail``."""
    responder: bytes = b""
    """The address that signed the answer, 20 bytes."""


class ClientFileError(ResourceError):
    """A client's file that cannot be read or written."""

    default_code = "client.file"


class ArchiveArgumentError(LocalError):
    """An option of the archive is missing or out of range."""

    default_code = "archive.argument"


class ArchiveError(ResourceError):
    """Spark, its jars or a table folder cannot be used."""

    default_code = "archive.setup"


class VectorError(ResourceError):
    """A program under test that cannot be run or does not speak the line protocol."""

    default_code = "testing.foreign"


class ScenarioError(LocalError):
    """The scenario of a simulation is not well-formed."""

    default_code = "sim.scenario"


class RecordingError(RemoteError):
    """A router recording cannot be read."""

    default_code = "sim.recording"


class SimulationError(ResourceError):
    """A simulation exceeded its limits, or its results cannot be written or plotted."""

    default_code = "sim.run"


class UsageError(LocalError):
    """A command's arguments are invalid."""

    default_code = "cli.usage"


class InputError(RemoteError):
    """An input file with a line that cannot be used."""

    default_code = "cli.input"


class NotInstalledError(ResourceError):
    """A command needs an extra that is not installed."""

    default_code = "cli.not_installed"


class DemoError(ResourceError):
    """The demo could not finish."""

    default_code = "cli.demo"
