"""The option ``owners``: the planner gets the owners' policies, and tasks apply them to rows.

The planner asks all relays after it has fixed a batch's end. So no message of the batch is refused
for a version that a relay already had, and a removal counts from the next batch. A stream keeps the
highest version in its offsets, and waits while no relay has that one or a later one.

A relay that has not answered may have the version that admits a sender, and a refused row never
comes again. So a task waits for that relay before its first refusal, and no longer than a client.
"""

import logging
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Final, NamedTuple

import pyarrow as pa

from luxrelay.base.proto import relay_sync_pb2 as pb
from luxrelay.bus import sender_address, topic_namespace
from luxrelay.bus.encryption.keyring import has_keyring
from luxrelay.bus.encryption.records import ENCRYPTED_MARKER
from luxrelay.bus.policies.owner_policy import OwnerPolicy
from luxrelay.bus.policies.policy_chain import Version
from luxrelay.bus.policies.policy_pages import PAGE_BYTES_MAX, PAGES_MAX, node_cursor
from luxrelay.bus.policy import default_policy_hash
from luxrelay.errors import DecryptionError, PolicyError, SyncRemoteError, SyncUnreachableError
from luxrelay.spark.rows.records import REFUSED
from luxrelay.spark.rows.rules import lane_of
from luxrelay.spark.source.client import SourceClient
from luxrelay.spark.source.clock import Clock
from luxrelay.spark.source.options import TIMEOUT_MIN_MS, SourceOptions
from luxrelay.spark.source.outage import Outage
from luxrelay.spark.source.relays.asking import Faults, ask_each, no_relay_answers
from luxrelay.sync.rpc.client import RelaySyncClient

Policies = Mapping[bytes, OwnerPolicy]
"""By topic."""
_LOG: Final = logging.getLogger("luxrelay.archive")
_SENDERS_SHOWN: Final = 3
WAIT_MS: Final = 60_000
"""How long refusals wait for a relay from its first failure; ``holePatienceMs`` may shorten it."""
_REST_TIMES: Final = 4
"""The next wait for that relay begins this many waits later at the earliest, so a relay that comes
and goes blocks a stream for at most a fifth of the time."""
_PAUSE_S: Final = 0.5
_VERSIONS_MAX: Final = 16
"""Of one relay's unverified versions. An honest one shows the newest, and the hand-overs."""
_REASON: Final = "the topic's owner does not admit the sender"


class _Answer(NamedTuple):
    """What one relay has of one topic."""

    documents: list[bytes]
    cursor: bytes
    network: str
    followed: bool


def _saved_as(policy: OwnerPolicy) -> str:
    return f"{policy.topic.hex()}:{policy.named.hex()}"


def _is_encrypted(policy: OwnerPolicy) -> bool:
    return policy.newest is not None and has_keyring(policy.newest.document.policy)


class OwnerPolicies:
    """Fetches the policies of the topics in ``owners`` for the planner."""

    def __init__(self, options: SourceOptions, clock: Clock | None = None) -> None:
        self._options, self._clock = options, clock or Clock()
        self._deadlines_ms: dict[str, int] = {}
        self._names = {topic_namespace(name): name for name, _ in options.owners}
        self._cursors: dict[tuple[str, bytes], bytes] = {}
        self.policies: dict[bytes, OwnerPolicy] = {
            topic: OwnerPolicy(topic, owner)
            for topic, (_, owner) in zip(self._names, options.owners, strict=True)
        }
        self.faults: Faults = {}
        self.absent: frozenset[str] = frozenset()
        """The relays that the last `refresh` did not ask or did not reach."""

    @property
    def awaited_ms(self) -> int:
        """Until when a refusal waits for the absent relays."""
        return max((self._deadlines_ms[relay] for relay in self.absent), default=0)

    def refresh(
        self, down: Collection[str], saved: Mapping[str, int], away: Mapping[str, int] | None = None
    ) -> dict[str, int]:
        """Ask the relays that are not ``down``, and return the versions to save.

        ``away`` says since when relays have failed, also before a restart.

        Raises:
            SyncUnreachableError: no relay answers, or none has a saved version.
            PolicyError: no relay serves policies, or a policy cannot be judged.
        """
        if not self.policies:
            return dict(saved)
        options = self._options
        relays = [each for each in options.relays if each not in down] or options.relays
        began_ms = self._clock.now_ms()
        answers, self.faults = ask_each(options, relays, self._ask)
        refusing = (x for x, y in self.faults.items() if isinstance(y, SyncRemoteError))
        self._note(frozenset(options.relays).difference(answers, refusing), away or {}, began_ms)
        versions = dict(saved)
        for topic, name in self._names.items():
            said = {relay: found[topic] for relay, found in answers.items() if topic in found}
            # The topic may be at the other relays alone.
            if not any(each.followed for each in said.values()):
                if len(said) < len(answers) and not (self.faults or down):
                    what = "owners needs signed policies, and no relay serves those of the topic"
                    hint = "list a LuxRelay relay, with a token that allows the topic"
                    raise PolicyError(what, where=name, hint=hint)
                if len(said) < len(answers) or not answers:
                    what = f"no relay answers for the policy of {name}"
                    raise (
                        no_relay_answers(self.faults) if self.faults else SyncUnreachableError(what)
                    )
            policy = self._merge(topic, said)
            key, number = _saved_as(policy), policy.newest.number if policy.newest else 0
            if number < saved.get(key, 0):
                what = f"no relay has version {saved[key]} of the owner's policy, or a later one"
                raise SyncUnreachableError(what, where=name, hint="list a relay that has it")
            if policy.obstacle:
                hint = "have the owner list keys or addresses, or read the topic without owners"
                raise PolicyError(
                    f"{policy.obstacle}, which Spark cannot check", where=name, hint=hint
                )
            if policy.key_ids and not _is_encrypted(policy):
                # Honest relays refuse such a version, but a dishonest one may have kept it.
                what = f"the topic is encrypted, but a relay shows a version {number} without keys"
                hint = "leave that relay out, or have the owner sign a later version with the keys"
                raise PolicyError(what, where=name, hint=hint)
            versions |= {key: number} if number else {}
        return versions

    def _note(self, absent: frozenset[str], away: Mapping[str, int], now_ms: int) -> None:
        wait_ms = min(WAIT_MS, self._options.hole_patience_ms)
        for relay in absent:
            since_ms = away.get(relay, 0 if relay in self.absent else now_ms)
            last_ms = self._deadlines_ms.get(relay)
            if last_ms is None or since_ms >= last_ms + _REST_TIMES * wait_ms:
                self._deadlines_ms[relay] = since_ms + wait_ms
        self.absent = absent

    def _merge(self, topic: bytes, said: Mapping[str, _Answer]) -> OwnerPolicy:
        """Take all relays' documents together, so that a hand-over outranks a former owner."""
        votes = Counter(each.network for each in said.values()).most_common(1)
        network = self._options.bound_network or (votes[0][0] if votes else "")
        documents = dict.fromkeys(each for found in said.values() for each in found.documents)
        policy = self.policies[topic] = self.policies[topic].merged(documents, network)
        # Advance only the cursors of relays of the chosen network. The others are asked for their
        # documents again, because the relays may later agree on their network.
        self._cursors |= {(x, topic): y.cursor for x, y in said.items() if y.network == network}
        return policy

    def _ask(self, relay: str, client: RelaySyncClient) -> dict[bytes, _Answer]:
        return _answers(client, {x: self._cursors.get((relay, x), b"") for x in self._names})


def _answers(client: RelaySyncClient, cursors: Mapping[bytes, bytes]) -> dict[bytes, _Answer]:
    """Return no answer for a topic that the token denies, and none without policies."""
    assert isinstance(client, SourceClient)
    found: dict[bytes, _Answer] = {}
    try:
        for topic, cursor in cursors.items():
            if answer := _read(client, topic, cursor):
                found[topic] = answer
    except SyncRemoteError as error:
        if not error.unimplemented:
            raise
    return found


def unverified_versions(
    options: SourceOptions, topics: Iterable[bytes]
) -> tuple[dict[bytes, list[Version]], Faults]:
    """Return the versions that relays show of each topic, whoever has signed them."""
    cursors = dict.fromkeys(topics, b"")
    answers, faults = ask_each(options, options.relays, lambda _, x: _answers(x, cursors))
    found: dict[bytes, list[Version]] = {}
    for of_relay in answers.values():
        for topic, answer in of_relay.items():
            versions = []
            for document in answer.documents:
                with suppress(PolicyError):  # a closure
                    versions.append(Version.decode(document))
            own = [each for each in versions if each.document.namespace_id == topic]
            found.setdefault(topic, []).extend(
                each for each in own[-_VERSIONS_MAX:] if each.document.verify()
            )
    return found, faults


def await_policies(
    options: SourceOptions, policies: Policies, absent: frozenset[str], until_ms: int, clock: Clock
) -> tuple[Policies, frozenset[str]]:
    """Ask the absent relays until a time; return the policies, and who has not answered."""
    # The time is the driver's, and this machine's clock may be behind.
    until_ms = min(until_ms, clock.now_ms() + WAIT_MS)
    while absent and (left_ms := until_ms - clock.now_ms()) > 0:
        timeout_ms = max(TIMEOUT_MIN_MS, min(left_ms, options.timeout_ms or left_ms))
        owners = OwnerPolicies(replace(options, timeout_ms=timeout_ms), clock)
        owners.policies = dict(policies)
        with suppress(SyncUnreachableError):  # the planner's policies still stand
            owners.refresh((), {})
        policies, absent = owners.policies, absent & owners.absent
        if absent:
            clock.sleep(_PAUSE_S)
    return policies, absent


class NodeFetcher:
    """Gets the nodes of retired keys' lists for a task, from the relay that gave the last one."""

    def __init__(self, options: SourceOptions) -> None:
        self._options, self._relays = options, list(options.relays)

    def __call__(self, policy: OwnerPolicy, node: bytes) -> None:
        """Put a node into a policy's cache; raises `SyncUnreachableError` if no relay gives it."""
        Outage(self._options.outage_ms).outlast(lambda: self._fetch(policy, node))

    def _fetch(self, policy: OwnerPolicy, node: bytes) -> None:
        def ask(_: str, client: RelaySyncClient) -> bool:
            assert isinstance(client, SourceClient)
            request = pb.PolicyDocumentsRequest(namespace_id=policy.topic, cursor=node_cursor(node))
            page = client.policy_documents(request)
            return page is not None and policy.nodes.take(node, page.documents)

        for relay in self._relays:
            if ask_each(self._options, [relay], ask)[0].get(relay):
                self._relays.sort(key=relay.__ne__)
                return
        what = "no relay gives the owner's list of a retired key's messages"
        raise SyncUnreachableError(what, where=", ".join(self._relays))


def _read(client: SourceClient, topic: bytes, cursor: bytes) -> _Answer | None:
    documents: list[bytes] = []
    for _ in range(PAGES_MAX):
        request = pb.PolicyDocumentsRequest(namespace_id=topic, cursor=cursor)
        if (page := client.policy_documents(request)) is None:
            return None
        documents += page.documents
        if not page.has_more:
            return _Answer(documents, page.next_cursor, page.network, page.followed)
        if sum(map(len, documents)) > PAGES_MAX * PAGE_BYTES_MAX:
            break
        cursor = page.next_cursor
    raise SyncRemoteError("the policy's documents have no end", where=client.address)


def without_version(policy: OwnerPolicy) -> DecryptionError:
    """Return the error for an encrypted record of a topic whose policy no relay shows."""
    return DecryptionError(
        f"a record is encrypted, and no relay shows a policy of the owner {policy.named.hex()}",
        where=f"topic {policy.topic.hex()}",
        hint="check the address in owners, or list more relays",
        code="decryption.unknown_key",
    )


def _require_clear_text(policy: OwnerPolicy, row: pa.RecordBatch) -> None:
    """Raise for ciphertext, which a hidden policy or a mistyped owner would leave out for good."""
    blob = row["blob"][0].as_py() or row["excerpt"][0].as_py() or b""
    is_default = row["policy_hash"][0].as_py() == default_policy_hash(policy.topic)
    if ENCRYPTED_MARKER in blob and not is_default:
        raise without_version(policy)


class RowScreen:
    """A task's part: leaves out or marks the verified rows that do not count.

    Args:
        policies: The policies of the owned topics.
        topics: All that the task reads. A relay only claims a row's topic, and its lane proves it.
        confirm: Called before the first refusal; returns as `await_policies`.
        fetch: Gets a node that a policy needs.
        marks: Keep the rows, with the column `REFUSED`.
    """

    def __init__(
        self,
        policies: Policies,
        topics: Iterable[bytes],
        confirm: Callable[[], tuple[Policies, frozenset[str]]] | None,
        fetch: Callable[[OwnerPolicy, bytes], None],
        *,
        marks: bool = False,
    ) -> None:
        self._fetch = fetch
        self._confirm, self._marks, self._doubt = confirm, marks, ""
        self._policies, self._others = policies, frozenset(topics).difference(policies)
        self._refused: dict[bytes, bytes] = {}
        """Key fields by content id."""

    def __call__(self, rows: pa.RecordBatch) -> pa.RecordBatch:
        """Return the rows of ``schema.CHECKED`` that count, or all of them with their marks."""
        counts = self._counts(rows)
        if self._marks:
            reasons = [None if each else _REASON + self._doubt for each in counts]
            return rows.append_column(REFUSED, pa.array(reasons, REFUSED.type))
        return rows if all(counts) else rows.filter(pa.array(counts, pa.bool_()))

    def _counts(self, rows: pa.RecordBatch) -> list[bool]:
        names = "namespace_id", "sender_pub_key", "parent_id"
        lanes = list(zip(*(rows[each].to_pylist() for each in names), strict=True))
        rules = {each: self._rule(*each) for each in set(lanes)}
        if all(each is True for each in rules.values()):
            return [True] * len(lanes)
        kept = []
        seqs, ids = rows["seq"].to_pylist(), rows["content_id"].to_pylist()
        for lane, seq, content_id in zip(lanes, seqs, ids, strict=True):
            rule = rules[lane]
            kept.append(
                rule if isinstance(rule, bool) else self._lists(rule, lane[1], seq, content_id)
            )
            if not kept[-1]:
                if self._confirm is not None:
                    (self._policies, absent), self._confirm = self._confirm(), None
                    if absent:
                        self._doubt = f"; {', '.join(sorted(absent))} did not answer for the policy"
                    return self._counts(rows)
                if isinstance(rule, OwnerPolicy) and rule.newest is None:
                    _require_clear_text(rule, rows.slice(len(kept) - 1, 1))
                self._refused[content_id] = lane[1]
        return kept

    def _lists(self, policy: OwnerPolicy, key: bytes, seq: int, content_id: bytes) -> bool:
        while isinstance(found := policy.look_up(key, seq, content_id), bytes):
            self._fetch(policy, found)
        return found

    def _rule(self, namespace: bytes, key: bytes, parent: bytes | None) -> bool | OwnerPolicy:
        """Return whether a key's rows count, or the policy whose closures decide."""
        # The claimed parent may be the lane itself, which is no topic of the read.
        is_read = parent in self._policies or parent in self._others
        topics: Sequence[bytes] = (
            [parent] if parent and is_read else [*self._policies, *self._others]
        )
        topic = next((x for x in topics if namespace in (x, lane_of(x, key))), None)
        if topic is None or (policy := self._policies.get(topic)) is None:
            return topic is not None
        return policy.admits(key) or policy

    def report(self) -> None:
        """Log what was left out."""
        if senders := Counter(self._refused.values()):
            shown = (sender_address(key).hex() for key, _ in senders.most_common(_SENDERS_SHOWN))
            words = (
                "source luxrelay: refused %d messages that the topic's owner does not admit: of %s"
            )
            _LOG.warning(words, len(self._refused), ", ".join(shown) + self._doubt)
        self._refused.clear()
