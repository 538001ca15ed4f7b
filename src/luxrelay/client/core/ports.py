"""What the core is given: a runtime, and an object for each relay."""

import math
import random
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Protocol, Self, runtime_checkable

from luxrelay.bus import NamespaceId
from luxrelay.bus.answers import Head, SeqRange
from luxrelay.bus.model.topics import ChangedLanes
from luxrelay.bus.policies.policy_pages import PolicyPage
from luxrelay.bus.proofs.storage_receipt import REPLICAS_MAX
from luxrelay.bus.tables.page import TablePage
from luxrelay.bus.verdict import Receipt
from luxrelay.client.calls import Query
from luxrelay.client.values import Checks, Outgoing, Page
from luxrelay.client.wire.events import StreamEvent
from luxrelay.client.wire.fitness import Impairments

type Job[Result] = Callable[[], Awaitable[Result]]


class Flag(Protocol):
    """An event that is set once and never cleared."""

    def set(self) -> None:
        """Wake all that wait, now or later."""

    async def wait(self, timeout_s: float = math.inf) -> bool:
        """Return whether it is set in time; this costs less than `Runtime.timeout`."""


class Task(Protocol):
    """A job that runs beside its starter."""

    def cancel(self) -> None:
        """End the task at its next wait."""

    async def ended(self) -> None:
        """Return when it has ended, also in a task that is cancelled."""


class BasicRuntime(Protocol):
    """The part of a `Runtime` that following a stream needs; it can do without an event loop."""

    rng: random.Random
    """Draws the lengths of pauses; it need not be unpredictable."""

    def now(self) -> float:
        """Return the seconds by which `sleep` and `timeout` go."""

    def monotonic(self) -> float:
        """Return seconds that any thread may read."""

    async def sleep(self, seconds: float) -> None:
        """Wait; with 0, let the other tasks run."""


class Runtime(BasicRuntime, Protocol):
    """The clocks, randomness and concurrency that the client's core is given."""

    def wall_ms(self) -> int:
        """Return the machine's clock, Unix milliseconds."""

    def token_hex(self, size_bytes: int) -> str:
        """Return unpredictable bytes as hex digits."""

    def process_name(self) -> str:
        """Return the host and the id of this process, by which an operator can find it."""

    async def share(self) -> None:
        """Let the other tasks run, unless they just have; for a call that need not wait."""

    def timeout(
        self, seconds: float | None, *, shield: bool = False
    ) -> AbstractContextManager[Any]:
        """End a block without an error; with ``shield``, no cancellation ends it earlier."""

    def flag(self) -> Flag:
        """Return a new flag that is not set."""

    def spawn(self, job: Job[None]) -> Task:
        """Start a job that raises no `Exception`."""

    async def together(self, jobs: Sequence[Job[None]]) -> None:
        """Return when all jobs have; the first error cancels the others and is raised."""

    async def race[Result](self, jobs: Sequence[Job[Result]]) -> Result:
        """Return or raise what the first job to end does, and cancel the others."""

    async def compute[Result](self, work: Callable[[], Result]) -> Result:
        """Return the result of work that would hold up the other tasks."""

    def from_any_thread(self, callback: Callable[[], None]) -> Callable[[], None]:
        """Return a function that has ``callback`` called soon, in the core's thread."""


@dataclass(frozen=True, slots=True)
class Limits:
    """A relay's description of itself."""

    document: Mapping[str, Any] = field(default_factory=dict)
    """The answer of ``GET /v1/limits``; a missing number means no limit."""
    time_ms: int | None = None
    """Its clock when it answered; None if it does not say."""
    conditional: bool = False
    """Whether the relay was reached as a `ConditionalRelay`."""
    impaired: Impairments = field(default_factory=dict)

    def number(self, name: str, otherwise: float) -> float:
        """Return a limit, if it is a positive whole number."""
        value = self.document.get(name)
        return value if isinstance(value, int) and value > 0 else otherwise

    @property
    def peer_id(self) -> str:
        """The relay's id; empty if it does not say."""
        return peer_id_of(self.document)

    @property
    def default_replicas(self) -> int:
        """How many relays sync a message unless its sender names a number."""
        value = self.document.get("defaultReplicas")
        return min(max(1, value), REPLICAS_MAX) if isinstance(value, int) else 1

    @property
    def is_plaintext_only(self) -> bool:
        """Whether the relay says that none of its policies declares a topic encrypted."""
        return self.document.get("plaintextOnly") is True

    @property
    def cluster(self) -> list[str]:
        """The ids of the relay and of the peers that it lists; empty if it does not say."""
        named = self.document.get("replicaRelays")
        return list(map(str, named)) if isinstance(named, list) else []

    @property
    def cluster_size(self) -> int:
        """The length of `cluster`."""
        return len(self.cluster)


def peer_id_of(answer: Mapping[str, Any]) -> str:
    """Return the id of the relay that has given an answer, fit for a log; or empty."""
    value = answer.get("peerId")
    return value if isinstance(value, str) and value.isalnum() else ""


class RelayHead(NamedTuple):
    """A lane's head at one relay."""

    head: Head
    ready: bool
    peer_id: str


@dataclass(frozen=True, slots=True)
class LaneStatus:
    """What a sender has to know of a relay before it signs."""

    head: Head
    holes: Sequence[SeqRange]
    policy_hash: bytes
    rate: tuple[int, int] | None = None
    """Messages a second and burst of a signed policy."""
    encryption: str = ""
    """The policy's ``encryptionMode``; empty for plaintext."""
    packs: bool = False
    """Senders may pack records unasked, within the bursts of their rates."""
    pack_format: int = 1
    """The newest format of packs that the relay takes, and this release knows."""
    compress: bool = False
    pack_obstacle: str = ""
    """Why the relay allows no packs, or only the first format; empty if it does not say."""
    topic_key: bytes = b""
    """The public key in the keyring of the policy in force, unverified; empty without one."""


@dataclass(frozen=True, slots=True)
class ReplicaRequirement:
    """How many relays have to sign for a message; a lone 1 asks for no signature."""

    count: int
    trusted_relays: Sequence[str]
    wait_s: float

    @property
    def is_signed(self) -> bool:
        """Whether it asks for storage receipts."""
        return self.count > 1 or bool(self.trusted_relays)


class QuotaCount(Protocol):
    """What a relay has counted of a prepaid quota."""

    @property
    def messages_used(self) -> int:
        """Messages."""

    @property
    def bytes_used(self) -> int:
        """Their payload bytes."""


class LaneRelay(Protocol):
    """A relay as a sender needs it, by any transport.

    A call raises `ClientUnreachableError`, `ClientRefusedError` or `ClientRemoteError`.
    """

    checks: Checks
    """What is verified of each message that is read."""

    @property
    def posts_repeated(self) -> int:
        """Times that the transport itself has sent a `submit` again."""

    def naming(self, topics: Sequence[str]) -> Self:
        """Return the same relay for one user, whose calls are about these topics."""

    async def limits(self) -> Limits:
        """Return its limits, network and time."""

    async def lane_status(self, parent: NamespaceId, lane: NamespaceId) -> LaneStatus:
        """Return a lane's head and the policy in force."""

    async def head_and_readiness(self, lane: NamespaceId) -> tuple[Head, bool]:
        """Return a head, and whether the relay has all that its peers have."""

    async def page(self, query: Query) -> Page:
        """Return verified messages."""

    async def quota(self, account: bytes) -> QuotaCount:
        """Return what it has counted of a prepaid quota."""

    async def submit(
        self, messages: Sequence[Outgoing], replicas: ReplicaRequirement | None, /
    ) -> list[Receipt]:
        """Return a receipt for each; an error has ``unsent`` set if they certainly never left."""

    async def carried_topics(self) -> Sequence[str]:
        """Return the patterns and topics that it carries, for an error message."""


class ConditionalRelay(Protocol):
    """A relay that can test a lane and store its first messages in one request."""

    async def submit_if_empty(
        self, messages: Sequence[Outgoing], lane: NamespaceId, replicas: ReplicaRequirement | None
    ) -> list[Receipt] | None:
        """Do as `LaneRelay.submit` does; None, with nothing stored, unless the lane is empty."""


@runtime_checkable
class BalancedRelay(Protocol):
    """An address at which each connection may reach another relay."""

    async def any_head(self, lane: NamespaceId, *, reconnect: bool) -> RelayHead:
        """Return the head of whichever relay answers, with ``reconnect`` on a new connection."""


class Stream(Protocol):
    """One subscription or membership at one relay; it reads only as fast as it is asked."""

    @property
    def received_bytes(self) -> int:
        """What has come on its connection so far, also for other streams."""

    async def receive(self) -> Sequence[StreamEvent]:
        """Return the next verified events, perhaps none; raises when the stream is over."""

    async def send(self, frame: Mapping[str, Any]) -> None:
        """Send a member's report."""

    async def aclose(self) -> None:
        """End the stream; a `receive` that waits in another task raises."""


class Probe(Protocol):
    """A relay as a reader compares it with another."""

    async def impairments(self) -> Impairments:
        """Return the services that it calls impaired now."""

    async def head(self, lane: NamespaceId) -> Head:
        """Return a head."""

    async def heads(
        self, parent: NamespaceId | str, cursor: str, limit: int
    ) -> tuple[list[Head], str]:
        """Return a page of the heads of a topic's or a pattern's lanes, and the next cursor."""

    async def changed_lanes(self, scope: Sequence[NamespaceId] | str, cursor: str) -> ChangedLanes:
        """Return the lanes of some topics, or of a pattern, that have changed after a cursor."""

    @property
    def pushes_heads(self) -> bool:
        """False if `watch_heads` is known to return None now."""

    async def watch_heads(self, request: Mapping[str, Any]) -> Stream | None:
        """Open a stream of `HeadsReported`; None if the relay has to be polled."""

    async def end_watching(self) -> None:
        """Close the socket of those streams, unless one is open."""


class ReadRelay(LaneRelay, Probe, Protocol):
    """A relay as a reader needs it too."""

    async def is_shared(self, topic: str) -> bool:
        """Return whether a topic crosses to the partners of a consortium."""

    async def topic_name(self, topic: NamespaceId) -> str:
        """Return the name of a topic; empty if the relay does not know it."""

    async def gaps(self, lane: NamespaceId) -> list[SeqRange]:
        """Return what it lacks below a lane's head."""

    async def history(self, topic: NamespaceId, limit: int, before: str) -> Page:
        """Return a topic's newest messages, each verified, the oldest first."""

    async def policy_page(self, topic: NamespaceId, cursor: bytes) -> PolicyPage:
        """Return signed versions and closures of a topic's policy, not verified."""

    async def table_page(self, topic: str, cursor: str, *, waits: bool) -> TablePage:
        """Return a part of a topic's table, not verified; it ``waits`` a while for a change."""

    async def table_key(self, topic: str, key: str) -> TablePage:
        """Return what a topic's table has of one key, not verified."""

    async def blob(self, commitment: bytes) -> bytes:
        """Return a payload, not verified."""

    async def open_stream(self, request: Mapping[str, Any]) -> Stream:
        """Send a ``subscribe`` or a ``join``; a refusal is raised by the stream."""
