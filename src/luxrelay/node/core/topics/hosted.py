"""`HostedNamespaces`: which namespaces a relay accepts, and which of them it follows.

A *followed* namespace has its gossip topic subscribed and is caught up. It is configured, added by
an operator at run time or, with ``carry = "open"``, requested by an application. Those of the last
two kinds are saved in a file.
An *open* relay also accepts the headers of any other namespace whose policy it can know: the
default one, which follows from the id, or one whose documents it was given.
On ``headers/global`` a header names its *parent*. That claim can be checked, because a lane's id is
derived from its parent and its sender's key. Without it, a header must belong to a followed
namespace or to a lane of one.

A topic that is not followed is carried *by pattern* if its name is known and matches one of the
configuration's. It has the default policy, takes no entry here, and travels on the links.

At most ``followed_max`` namespaces are followed at run time. A new one evicts the least recently
requested of the applications', never an operator's. Untrusted applications may request
``demands_per_minute``, so that they cannot replace the whole list.

Source: LP-6420 §2.2, §8.2; decisions J6, G28, G34, G35.
"""

import json
import threading
from collections import OrderedDict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache, partial
from pathlib import Path
from typing import Any, Final

from luxrelay.base.observers import Observers
from luxrelay.base.os.files import read_bounded, write_whole
from luxrelay.base.os.formats import check_version
from luxrelay.base.parsing.wire import from_hex
from luxrelay.bus import MsgHeader, NamespaceId, lane, topic_namespace
from luxrelay.bus.constants import NAMESPACE_BYTES
from luxrelay.bus.policies.registry import PolicyRegistry, RegistryConfig
from luxrelay.bus.policies.signed_policy import SignedPolicy
from luxrelay.bus.policy import default_policy_hash
from luxrelay.bus.topics.patterns import PatternIndex, TopicPattern, is_name
from luxrelay.errors import GatewayError, LuxRelayError, NodeError, PolicyError
from luxrelay.node.core.topics.name_table import NameTable

REMEMBERED_MAX: Final = 16_384
"""Answers remembered; beyond it the one not needed for longest is forgotten."""
_MATCHES_KEPT: Final = 4_096
"""Topics whose match with the patterns, and whose default policy, are cached."""
FOLLOWED_FILE: Final = "followed.json"
"""Where the data folder keeps what is followed at run time."""
DOCUMENTS_MAX: Final = 64
"""Most policies of one namespace: as many as a registry keeps."""
_FILE_BYTES_MAX: Final = 256 * 1024 * 1024
_VERSION: Final = 1
_MINUTE_MS: Final = 60_000
_EMPTY: Final = NamespaceId(b"\xff" * NAMESPACE_BYTES)
"""A namespace that has no messages."""


@dataclass(frozen=True, slots=True, kw_only=True)
class HostedNamespace:
    """A namespace that the node follows."""

    namespace_id: NamespaceId
    content_topic: str
    """What its id is derived from; empty when only the id is known."""
    policy_hash: bytes
    """Empty when the registry knows the policies."""
    origin: str = "file"
    """``file``: of the configuration; ``cluster``: of a signed change; ``call``: an operator chose
    it at this relay; ``demand``: an application here asked for it."""
    documents: tuple[SignedPolicy, ...] = ()
    """Signed policies that came with it at run time, the first version first."""


class HostedNamespaces:
    """The namespaces of one node; any thread may call it."""

    def __init__(
        self,
        configured: Iterable[HostedNamespace] = (),
        *,
        patterns: Iterable[TopicPattern] = (),
        network: str = "devnet",
        everything: bool = False,
        followed_max: int = 1_024,
        demands_per_minute: int = 60,
        path: Path | None = None,
        clock_ms: Callable[[], int] = lambda: 0,
        parent_held: Callable[[NamespaceId], NamespaceId | None] = lambda _: None,
        names: NameTable | None = None,
        peer_follows: Callable[[NamespaceId], bool] = lambda _: False,
        remembered_max: int = REMEMBERED_MAX,
    ) -> None:
        """Take the namespaces of the configuration, and read those of the file.

        Args:
            configured: Those of the configuration.
            patterns: The patterns of the topics that are carried without being followed.
            network: Its name; policies of another one are refused.
            everything: Whether the node takes the headers of every namespace.
            followed_max: Most namespaces followed at run time.
            demands_per_minute: Most namespaces a minute that applications have the node follow.
            path: Where those at run time are kept; None for memory alone.
            clock_ms: Monotonic milliseconds.
            parent_held: The parent under which the store holds a namespace; None for an unknown.
            names: The names of topics; without any, no topic matches a pattern.
            peer_follows: Whether a connected peer is subscribed to a namespace's gossip topic.
            remembered_max: Most answers remembered.

        Raises:
            NodeError: the file is there and cannot be read.

        """
        self.everything = everything
        self._take_patterns(patterns)
        self._names = names or NameTable()
        self._peer_follows = peer_follows
        self.set_aside: Path | None = None
        """Where a file that could not be read was moved to."""
        self.changed: Observers[HostedNamespace, bool] = Observers()
        """Notified when a namespace is followed (True) or dropped (False)."""
        self.patterns_changed: Observers[()] = Observers()
        self.save_due: Observers[()] = Observers()
        """Notified when `save` has something to write."""
        self.revision = 0
        """Grows with each change that an operator makes."""
        self._unsaved = False
        self._saving = threading.Lock()
        self._configured: dict[NamespaceId, HostedNamespace] = {}
        # Replaced whole, so that readers need no lock.
        self._followed: dict[NamespaceId, HostedNamespace] = {}
        self.followed_max = followed_max
        self._demands = float(demands_per_minute)
        self._demands_max = demands_per_minute
        self._demanded_at = clock_ms()
        self._path = path
        self._clock_ms = clock_ms
        self._parent_held = parent_held
        self._remembered_max = remembered_max
        self._network = network
        self._lock = threading.Lock()
        self._changes = threading.Lock()  # an operator's change writes the file under it
        self._found: OrderedDict[tuple[NamespaceId, bytes, bytes], NamespaceId | None] = (
            OrderedDict()
        )
        self.given_way = 0
        """Namespaces that made room for others."""
        self.demands_refused = 0
        """Namespaces that applications asked for and the node did not follow."""
        self._load()
        self._take_configured(configured)

    def _take_patterns(self, patterns: Iterable[TopicPattern]) -> None:
        self.patterns = tuple(patterns)
        index: PatternIndex[bool] = PatternIndex()
        for pattern in self.patterns:
            index.add(pattern, True)
        self._match = lru_cache(_MATCHES_KEPT)(index.match)  # each message asks about its topic

    def _take_configured(self, configured: Iterable[HostedNamespace]) -> None:
        # A change without a policy must not open a topic that is followed with one.
        signed = {name for name, each in self._followed.items() if each.documents}
        self._configured = {
            each.namespace_id: each
            for each in configured
            if not (each.origin == "cluster" and each.policy_hash and each.namespace_id in signed)
        }
        self._replace({k: v for k, v in self._followed.items() if k not in self._configured})
        self._topics = _topics_of(self.entries())

    def configure(
        self, configured: Iterable[HostedNamespace], patterns: Sequence[TopicPattern]
    ) -> None:
        """Replace the namespaces and the patterns of the configuration."""
        with self._changes:
            before = {each.namespace_id: each for each in self.entries()}
            self._take_configured(configured)
            self.revision += 1
            if [x.text for x in patterns] != [x.text for x in self.patterns]:
                self._take_patterns(patterns)
                self.patterns_changed.notify()
            for gone in (each for name, each in before.items() if name not in self._parents):
                self.changed.notify(gone, False)
            for new in (each for each in self.entries() if each.namespace_id not in before):
                self.changed.notify(new, True)

    def __contains__(self, namespace: object) -> bool:
        return namespace in self._parents

    def __len__(self) -> int:
        return len(self._parents)

    @property
    def remembered(self) -> int:
        """How many answers are remembered."""
        return len(self._found)

    def entries(self) -> tuple[HostedNamespace, ...]:
        """Return what is followed, that of the configuration first."""
        return (*self._configured.values(), *self._followed.values())

    def entry(self, namespace: NamespaceId) -> HostedNamespace | None:
        """Return a namespace if it is followed."""
        return self._configured.get(namespace) or self._followed.get(namespace)

    def topics(self) -> Mapping[NamespaceId, str]:
        """Return the content topics of what is followed, as far as they are known."""
        return self._topics

    def name_of(self, namespace: NamespaceId) -> str:
        """Return the name of a topic, followed or not; empty if it is not known."""
        return self._names.name_of(namespace) or self._topics.get(namespace, "")

    def matches(self, name: str) -> bool:
        """Return whether a pattern matches a name."""
        return bool(self._match(name)) and is_name(name)

    def carries_name(self, name: str) -> bool:
        """Return whether the relay accepts the messages of a topic that is named to it."""
        return self.everything or self.matches(name) or topic_namespace(name) in self._parents

    def by_pattern(self, namespace: NamespaceId, *, mentioned: bool = False) -> bool:
        """Return whether a namespace is carried by a pattern and not followed.

        With ``mentioned`` it is enough that a request has named it. That must not admit a message,
        which no peer would get without its name.
        """
        if not self.patterns or namespace in self._parents:
            return False
        name = self._names.get(namespace) if mentioned else self._names.name_of(namespace)
        return bool(name) and bool(self._match(name))

    def _needs_no_mesh(self, namespace: NamespaceId, *, mentioned: bool = False) -> bool:
        # An open relay joins a peer's mesh as it would without the pattern.
        by_pattern = self.by_pattern(namespace, mentioned=mentioned)
        return by_pattern and not (self.everything and self._peer_follows(namespace))

    def is_gossiped(self, namespace: NamespaceId) -> bool:
        """Return whether what is published here is announced; by a pattern, only if a peer asks."""
        return not self.by_pattern(namespace) or self._peer_follows(namespace)

    def carries(self, namespace: NamespaceId) -> bool:
        """Return whether the relay accepts the messages of a namespace."""
        return self.everything or namespace in self._parents or self.by_pattern(namespace)

    def numbers(self) -> dict[str, int]:
        """Return how many are followed, were evicted, and were asked for in vain."""
        return {
            "followed": len(self),
            "given_way": self.given_way,
            "refused": self.demands_refused,
        }

    def caught_up(self) -> Sequence[NamespaceId | None]:
        """Return what is caught up with: each followed namespace, or everything (None)."""
        if self.everything:
            return (None,)
        followed = tuple(entry.namespace_id for entry in self.entries())
        # Health and readiness learn from catch-ups which sync peers answer, so one must be made.
        return followed or ((_EMPTY,) if self.patterns else ())

    def default_hashes(
        self, namespace: NamespaceId, *, mentioned: bool = False
    ) -> frozenset[bytes]:
        """Return the hash of a namespace's default policy, if this relay accepts it.

        It does by a pattern or if it is open, but not for a lane, which has its parent's policies.
        """
        # What has a name is a topic; only for another namespace must the store be asked.
        if self.by_pattern(namespace, mentioned=mentioned) or (
            self.everything and self._parent_held(namespace) in {None, namespace}
        ):
            return _default_hashes(namespace)
        return frozenset()

    def parent_of(self, header: MsgHeader, named: bytes = b"") -> NamespaceId | None:
        """Return the namespace that a header belongs to; None when the node does not carry it.

        A first question costs a hash for each namespace that the node follows.

        Args:
            header: Any header.
            named: The namespace that ``headers/global`` says it is of; empty when nothing does.

        """
        namespace = header.namespace_id
        if namespace in self._parents:
            return namespace
        question = (namespace, header.sender_pub_key, named)
        with self._lock:
            if question in self._found:
                self._found.move_to_end(question)
                return self._found[question]
        answer = self._search(namespace, header.sender_pub_key, named)
        with self._lock:
            self._found[question] = answer
            if len(self._found) > self._remembered_max:
                self._found.popitem(last=False)
        return answer

    def _search(self, namespace: NamespaceId, key: bytes, named: bytes) -> NamespaceId | None:
        if named and named != namespace:
            parent = NamespaceId(named)
            if not (self.everything or parent in self._parents):
                return None
            return parent if lane(parent, key) == namespace else None
        found = next((each for each in self._parents if lane(each, key) == namespace), None)
        if found is not None or not (self.everything and named):
            return found
        # An id that is known as somebody's lane is no namespace of its own to others.
        return namespace if self._parent_held(namespace) in {None, namespace} else None

    def follow(
        self,
        namespace: NamespaceId,
        *,
        content_topic: str = "",
        documents: Sequence[SignedPolicy] = (),
    ) -> bool:
        """Follow a namespace that an operator chose; False when nothing changes by it.

        One that an application asked for is the operator's from then on, and is not evicted.

        Args:
            namespace: Its id, 20 bytes.
            content_topic: What the id is derived from, when that is known.
            documents: Its signed policies, the first version first; none for the default policy.

        Raises:
            GatewayError: there is no room, or it is one of the configuration.
            PolicyError: a document does not check, or is of another namespace.
            OSError: the file cannot be written; nothing has changed.

        """
        entry = HostedNamespace(
            namespace_id=namespace,
            content_topic=content_topic,
            policy_hash=b"" if documents else default_policy_hash(namespace),
            origin="call",
            documents=tuple(documents),
        )
        self._check(entry)
        with self._changes:
            if namespace in self._configured:
                raise GatewayError(
                    "the namespace is in the node's configuration",
                    where=namespace.hex(),
                    hint="use `luxrelay topic set`, or change its [[namespace]] table",
                    code="gateway.conflict",
                )
            if self._followed.get(namespace) == entry:
                return False
            self._take(entry)
        return True

    def demanded(self, namespace: NamespaceId, *, trusted: bool = False) -> bool:
        """Follow what an application here publishes or reads, if the node is open; whether it does.

        A ``trusted`` application is not held to ``demands_per_minute``, unless that is 0. The file
        is left to `save`, so that no publish waits for it.

        Raises:
            GatewayError: applications ask for too many, or an operator's leave no room.

        """
        if namespace in self._configured or self._needs_no_mesh(namespace):
            return True
        if namespace in self._parents:
            with self._changes:
                self._use(namespace)
            return True
        if not self.everything or self._parent_held(namespace) not in {None, namespace}:
            return False
        with self._changes:
            if namespace not in self._followed:
                if not (trusted and self._demands_max):
                    self._pay()
                self._take(
                    HostedNamespace(
                        namespace_id=namespace,
                        content_topic="",
                        policy_hash=default_policy_hash(namespace),
                        origin="demand",
                    )
                )
        return True

    def asked(self, namespace: NamespaceId, *, trusted: bool = False) -> bool:
        """Return whether the relay accepts the messages of a namespace that a reader requests.

        An open relay starts to follow it, within its limits. A lane counts only once it has a
        stored message, because its id does not reveal its parent.

        Raises:
            GatewayError: too many new namespaces were asked for lately (``gateway.rate``).

        """
        held = self._parent_held(namespace)
        if held is not None and held != namespace and self.carries(held):
            return True
        if self._needs_no_mesh(namespace, mentioned=True):
            return True
        try:
            return self.demanded(namespace, trusted=trusted)
        except GatewayError as error:
            if error.code == "gateway.rate":  # it may be hosted in a moment, so "no" would be false
                raise
            return False

    def unfollow(self, namespace: NamespaceId) -> bool:
        """Follow a namespace no longer; what is stored of it stays until its time is over.

        Returns:
            False when it was not followed.

        Raises:
            GatewayError: it is one of the configuration.
            OSError: the file cannot be written; nothing has changed.

        """
        with self._changes:
            if namespace in self._configured:
                raise GatewayError(
                    "the namespace is in the node's configuration",
                    where=namespace.hex(),
                    hint="use `luxrelay topic delete`, or remove its [[namespace]] table",
                    code="gateway.conflict",
                )
            if namespace not in self._followed:
                return False
            left = self._followed[namespace]
            kept = {name: each for name, each in self._followed.items() if name != namespace}
            self._put(kept)
            self.changed.notify(left, False)
        return True

    def _use(self, namespace: NamespaceId) -> None:
        """Let a namespace that an application asked for stay longer than the others."""
        entry = self._followed.get(namespace)
        if entry is None or entry.origin != "demand":
            return
        if next(reversed(self._followed)) != namespace:
            kept = self._followed.copy()
            kept[namespace] = kept.pop(namespace)
            self._followed = kept

    def _take(self, entry: HostedNamespace) -> None:
        """Follow one more; of those that applications asked for the oldest is evicted."""
        kept = dict(self._followed)
        kept.pop(entry.namespace_id, None)
        gone = None
        if len(kept) >= self.followed_max:
            gone = next((each for each in kept.values() if each.origin == "demand"), None)
            if gone is None:
                self.demands_refused += entry.origin == "demand"
                raise GatewayError(
                    f"the node follows {len(kept)} namespaces at run time, of {self.followed_max}",
                    where="followed_max",
                    hint="unfollow one, or raise followed_max of [gossip]",
                    code="gateway.conflict",
                )
            del kept[gone.namespace_id]
        kept[entry.namespace_id] = entry
        if entry.origin == "demand":
            self._replace(kept)
            self._unsaved = True
            self.save_due.notify()
        else:
            self._put(kept)
        if gone is not None:
            self.given_way += 1
            self.changed.notify(gone, False)
        self.changed.notify(entry, True)

    def _pay(self) -> None:
        """Take one of the namespaces that applications may ask for.

        Raises:
            GatewayError: none is left for now; says when one is.

        """
        now_ms = self._clock_ms()
        per_ms = self._demands_max / _MINUTE_MS
        self._demands = min(
            self._demands_max, self._demands + per_ms * max(0, now_ms - self._demanded_at)
        )
        self._demanded_at = now_ms
        if self._demands < 1:
            self.demands_refused += 1
            error = GatewayError(
                f"applications had the node follow {self._demands_max} namespaces in a minute, "
                "the most that gossip.follow_demands_per_minute allows",
                where="follow_demands_per_minute",
                hint="ask again later, or have an operator follow it",
                code="gateway.rate",
            )
            error.retry_after_ms = round((1 - self._demands) / per_ms) if per_ms else _MINUTE_MS
            raise error
        self._demands -= 1

    def _put(self, followed: dict[NamespaceId, HostedNamespace]) -> None:
        """Keep what is followed, on the disk first."""
        with self._saving:
            if self._path is not None:
                write_whole(self._path, _written(followed.values()))
            self._replace(followed)
        self._topics = _topics_of(self.entries())
        self.revision += 1

    def save(self) -> None:
        """Write what applications have asked for since the last call; raises `OSError`."""
        with self._saving:
            if self._unsaved and self._path is not None:
                self._unsaved = False
                try:
                    write_whole(self._path, _written(self._followed.values()))
                except OSError:
                    self._unsaved = True
                    raise

    def _replace(self, followed: dict[NamespaceId, HostedNamespace]) -> None:
        self._followed = followed
        with self._lock:
            self._parents = frozenset((*self._configured, *followed))
            self._found.clear()

    def _check(self, entry: HostedNamespace) -> None:
        """Look whether documents are of the namespace, and follow from each other."""
        registry = PolicyRegistry(RegistryConfig(network=self._network))
        add_documents(registry, entry)

    def _load(self) -> None:
        if self._path is None:
            return
        try:
            found = _read(read_bounded(self._path, _FILE_BYTES_MAX), self._path)
        except FileNotFoundError:
            return
        except OSError as error:
            raise NodeError(
                f"cannot read what is followed at run time: {error.strerror}",
                where=str(self._path),
                hint="fix the file's permissions or its disk; without the file nothing is followed "
                "except what is configured",
                code="store.io",
            ) from error
        except NodeError:  # a newer version is not damage, and must not be replaced
            raise
        except ValueError, TypeError, KeyError, LuxRelayError:
            self.set_aside = self._path.with_suffix(".unreadable")
            self._path.replace(self.set_aside)
            return
        self._followed = {entry.namespace_id: entry for entry in found[: self.followed_max]}


def _topics_of(entries: Iterable[HostedNamespace]) -> dict[NamespaceId, str]:
    return {each.namespace_id: each.content_topic for each in entries if each.content_topic}


def add_documents(registry: PolicyRegistry, entry: HostedNamespace) -> None:
    """Put the policies of a namespace that is followed at run time into a registry.

    Raises:
        PolicyError: a document does not check, or is of another namespace.

    """
    for index, document in enumerate(entry.documents):
        if document.namespace_id != entry.namespace_id:
            raise PolicyError(
                f"the document is for namespace {document.namespace_id.hex()}",
                where=f"document {index + 1}",
                hint=f"it was given for {entry.namespace_id.hex()}",
            )
        if index:
            registry.update(document)
        else:
            # The operator chose the namespace: its range is the operator's choice.
            registry.register(document, reserved=True)


def _written(entries: Iterable[HostedNamespace]) -> bytes:
    shown = [
        {
            "namespaceId": entry.namespace_id.hex(),
            "contentTopic": entry.content_topic,
            "origin": entry.origin,
            "documents": [document.encode().hex() for document in entry.documents],
        }
        for entry in entries
    ]
    return json.dumps({"version": _VERSION, "namespaces": shown}).encode()


def _read(data: bytes, path: Path) -> list[HostedNamespace]:
    """Return the entries of a file; raises ValueError, TypeError or KeyError if it is damaged."""
    value = json.loads(data)
    check_version(
        value["version"],
        supported=_VERSION,
        name="the list of followed namespaces",
        where=path,
        error=partial(NodeError, code="store.version"),
    )
    return [_entry(each) for each in value["namespaces"]]


def _entry(value: dict[str, Any]) -> HostedNamespace:
    name, topic, origin = value["namespaceId"], value["contentTopic"], value["origin"]
    namespace = NamespaceId(from_hex(name))
    if len(namespace) != NAMESPACE_BYTES or origin not in {"call", "demand"}:
        raise ValueError("no namespace that is followed")
    if topic and topic_namespace(topic) != namespace:
        raise ValueError("a content topic of another namespace")
    documents = tuple(SignedPolicy.decode(from_hex(each)) for each in value["documents"])
    return HostedNamespace(
        namespace_id=namespace,
        content_topic=topic,
        policy_hash=b"" if documents else default_policy_hash(namespace),
        origin=origin,
        documents=documents,
    )


@lru_cache(_MATCHES_KEPT)
def _default_hashes(namespace: NamespaceId) -> frozenset[bytes]:
    return frozenset({default_policy_hash(namespace)})
