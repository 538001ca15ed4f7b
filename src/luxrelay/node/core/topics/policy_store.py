"""`PolicyStore`: the policy versions that a relay has from its operator, owners and peers.

A version is on disk before it is in force or passed on. The files lie beside the message store, so
that neither retention nor the loss of that store lets a removed writer in again.
"""

import logging
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Final

from luxrelay.base.metrics import counter, gauge
from luxrelay.base.observers import Observers
from luxrelay.base.os import fs
from luxrelay.base.os.files import make_folder, read_bounded, sync_folder, write_whole
from luxrelay.bus import NamespaceId
from luxrelay.bus.constants import LIVE_TOLERANCE_MS
from luxrelay.bus.encryption.keyring import check_keys_kept
from luxrelay.bus.policies.authorization import identity_access
from luxrelay.bus.policies.closure import ClosurePart
from luxrelay.bus.policies.policy_chain import PolicyChain, Version, decode_document, started
from luxrelay.bus.policies.registry import PolicyRecord, RegistryConfig
from luxrelay.bus.policies.saved_chain import CHAINS_FOLDER, FILE_BYTES_MAX, SUFFIXES, SavedChain
from luxrelay.bus.policy import EncryptionMode
from luxrelay.bus.proofs.id_list import TAG_NODE, SignedNode, node_hash
from luxrelay.bus.rules.validity import PolicyHistory
from luxrelay.errors import GatewayError, NodeError, PolicyError
from luxrelay.node.core.clock import wall_ms
from luxrelay.node.core.log import field_log
from luxrelay.node.core.topics.node_files import NodeFiles
from luxrelay.sync.policy_exchange import Chains, PolicyState, decode, encode, reply

log = field_log(logging.getLogger("luxrelay.node.policies"))

_GRACE_MS: Final = RegistryConfig().grace_ms
_LATE_MS: Final = _GRACE_MS - LIVE_TOLERANCE_MS
"""Until this long after a version's start, every message accepted so far is within its grace."""
_TROUBLE_S: Final = 120.0
"""How long a trouble is reported after it was last seen; every exchange renews one that lasts."""


@dataclass(slots=True, kw_only=True)
class PolicyMetrics:
    """What a relay exports about signed policies."""

    versions: dict[str, int] = gauge(
        "luxrelay_policy_latest_version",
        "Newest version of each signed policy that the relay has, in force or scheduled.",
        labels=("namespace",),
    )
    refused: int = counter(
        "luxrelay_policy_offers_refused", "Offers of policy versions by peers that were invalid."
    )


class PolicyStore:
    """The chains of the namespaces with a signed policy; thread-safe, and changes block."""

    def __init__(
        self, clock: Callable[[], float] = time.monotonic, now_ms: Callable[[], int] = wall_ms
    ) -> None:
        self.chains: Chains = {}
        """Replaced whole at each change, so that readers need no lock."""
        self.changed: Observers[()] = Observers()
        self.lock = threading.RLock()
        """Held during a change and while its observers run."""
        self.metrics = PolicyMetrics()
        self._clock = clock
        self._now_ms = now_ms
        self._folder: Path | None = None
        self._nodes: NodeFiles | None = None
        self._saved: dict[NamespaceId, SavedChain] = {}
        self._troubles: dict[NamespaceId, tuple[float, str, str]] = {}

    def is_plaintext_only(self) -> bool:
        """Return whether no policy declares its topic encrypted; versions never differ in that."""
        modes = (each.records[-1].policy.encryption_mode for each in self.chains.values())
        return all(each is EncryptionMode.PLAINTEXT for each in modes)

    def open(self, folder: Path) -> None:
        """Read the saved versions for the next `trust`, and save new ones there.

        Raises:
            NodeError: a file is unreadable, damaged or of a later release.

        """
        self._folder, self._saved, self.chains = folder, read_chains(folder), {}
        self._nodes = NodeFiles(folder)

    def trust(self, given: Mapping[NamespaceId, tuple[PolicyRecord, ...]]) -> None:
        """Begin each chain with the operator's documents; saved versions stay if they follow."""
        with self.lock:
            chains = {name: self._begun(name, records) for name, records in given.items()}
            wanted = {name: self._saved_of(name).holding(chain) for name, chain in chains.items()}
            for name in self._saved.keys() - chains.keys():
                # They count again when the namespace has a signed policy again.
                saved = self._saved[name]
                wanted[name] = replace(saved, configured=(), rivals=saved.rivals + saved.configured)
            for name, saved in wanted.items():
                try:
                    self._save(name, saved)
                except OSError as error:  # the operator's documents are in force all the same
                    self._report_unsaved(name, error)
            self._replace(chains)

    def history(self, name: NamespaceId) -> PolicyHistory | None:
        """Return what the validity of a namespace's messages depends on, if it has a chain."""
        chain = self.chains.get(name)
        return None if chain is None else chain.history

    def _saved_of(self, name: NamespaceId) -> SavedChain:
        return self._saved.get(name) or SavedChain()

    def _begun(self, name: NamespaceId, records: tuple[PolicyRecord, ...]) -> PolicyChain:
        chain = self.chains.get(name)
        if chain is not None and chain.records[: chain.given] == records:
            return chain
        self._troubles.pop(name, None)

        def refused(error: PolicyError) -> None:
            words = "received policy versions do not follow the configured ones and are not used"
            log(logging.WARNING, words, namespace=name.hex(), what=f"{error.where}: {error.what}")

        chain = self._saved_of(name).restored(records, self._now_ms(), refused)
        return chain if self._nodes is None else replace(chain, nodes=self._nodes)

    def publish(
        self, name: NamespaceId, documents: Sequence[bytes], now_ms: int, *, backdate: bool
    ) -> None:
        """Take all of an owner's documents, or raise `GatewayError` and take none."""
        try:
            nodes = [SignedNode.decode(x) for x in documents if x.startswith(TAG_NODE)]
            decoded = [decode_document(x) for x in documents if not x.startswith(TAG_NODE)]
            with self.lock:
                if (chain := self.chains.get(name)) is None:
                    raise GatewayError(
                        "this relay has no signed policy for the namespace, so it trusts no owner",
                        where=name.hex(),
                        hint="its operator gives the first version, with `luxrelay policy publish "
                        "--key` or as policy_file",
                        code="gateway.absent",
                    )
                offered = [each for each in decoded if isinstance(each, Version)]
                chain = _with_versions(chain, offered, now_ms, backdate=backdate)
                for each in decoded:
                    if isinstance(each, ClosurePart):
                        _require_grace_over(each, chain, now_ms)
                    if not isinstance(each, Version):
                        chain = chain.with_other(each, vouched=False)
                self._add_nodes([_of_owner(each, chain) for each in nodes])
                self._keep(name, chain, "client")
        except PolicyError as error:
            raise GatewayError(error.what, where=error.where, hint=error.hint) from error
        except OSError as error:
            raise GatewayError(
                f"the policy cannot be saved: {error.strerror}",
                where="data_dir",
                hint="check the relay's disk; nothing has changed",
                code="gateway.fault",
            ) from error

    def answer(
        self,
        frame: bytes,
        peer: str,
        *,
        configured: bool = False,
        shown: Callable[[NamespaceId], bool] = lambda _: True,
    ) -> bytes:
        """Take what is valid of a peer's frame and answer it; raises `PolicyError` if malformed.

        A namespace that is not ``shown`` is treated like one that the relay does not know.
        """
        states = [each for each in decode(frame) if shown(each.namespace_id)]
        for each in states:
            if (each.documents or each.other_documents) and each.namespace_id in self.chains:
                self._take(each, peer, configured=configured)
            self._report_gap(each, peer)
        return encode(reply(self.chains, states))

    def _report_gap(self, state: PolicyState, peer: str) -> None:
        """Report a peer that is stuck: it cannot tell a skipped number from a withheld version."""
        chain, needed = self.chains.get(state.namespace_id), state.newest + 1
        if chain and needed < chain.versions[-1].number and needed not in chain.by_number:
            self._report(
                state.namespace_id,
                f"{peer} needs version {needed}, which this relay lacks, to take the later ones",
                "add that version to this relay's policy file, or give the peer this relay's file",
            )

    def _report(self, name: NamespaceId, what: str, remedy: str) -> None:
        now, last = self._clock(), self._troubles.get(name)
        if last is None or now - last[0] >= _TROUBLE_S:
            words = "policy versions differ from a peer's"
            log(logging.WARNING, words, namespace=name.hex(), what=what, remedy=remedy)
        self._troubles[name] = now, what, remedy

    def _report_unsaved(self, name: NamespaceId, error: OSError) -> None:
        what = f"a new version cannot be saved: {error.strerror}"
        self._report(name, what, "check the relay's disk")

    def _take(self, state: PolicyState, peer: str, *, configured: bool) -> None:
        name, now_ms = state.namespace_id, self._now_ms()
        try:
            offered = [Version.decode(each) for each in state.documents]
            nodes = [x for x in state.other_documents if x.startswith(TAG_NODE)]
            others = [decode_document(x) for x in state.other_documents if x not in nodes]
            with self.lock:
                if (held := self.chains.get(name)) is None:
                    return
                taken = _keeping_starts(held, offered, now_ms)
                kept_out = taken != offered and held.merged(offered) is not held
                if kept_out or any(map(held.is_disputed_by, offered[:1])):
                    self._report(
                        name,
                        f"{peer} has another version {offered[0].number}, also signed by the owner",
                        "put the right versions into the policy file of the relay that lacks them",
                    )
                # The peer's losers too, which this relay may never have seen.
                chain = (
                    held.merged(taken)
                    .with_others(started(held.tail, now_ms), vouched=True)
                    .with_others([*started(offered, now_ms), *others], vouched=configured)
                )
                self._keep(name, chain, peer)
                missing = chain.missing_nodes() if nodes else ()
                self._add_nodes([each for each in nodes if node_hash(each) in missing])
        except PolicyError as error:
            # No penalty: the operator of an honest peer may trust another owner.
            self.metrics.refused += 1
            log(logging.DEBUG, "policy refused", namespace=name.hex(), peer=peer, what=error.what)
        except OSError as error:
            self._report_unsaved(name, error)

    def _add_nodes(self, nodes: Sequence[bytes]) -> None:
        for each in nodes:
            assert self._nodes is not None, "it is not open"
            self._nodes.add(each)

    def troubles(self) -> list[tuple[NamespaceId, str, str]]:
        """Return why a chain lately differed from a peer's or has a conflict, with remedies."""
        since, found = self._clock() - _TROUBLE_S, self._troubles.copy()
        return [
            *((name, what, remedy) for name, (at, what, remedy) in found.items() if at > since),
            *(
                (name, _lost(each), f"publish the intended rules as version {_next(chain)}")
                for name, chain in self.chains.items()
                for each in chain.conflicts()
            ),
        ]

    def _keep(self, name: NamespaceId, chain: PolicyChain, source: str) -> None:
        before = self.chains[name]
        if chain is before:
            return
        self._save(name, self._saved_of(name).holding(chain))
        self._replace({**self.chains, name: chain})
        where = {"namespace": name.hex(), "source": source}
        if chain.versions is not before.versions:
            log(
                logging.INFO,
                "accepted a policy version",
                version=chain.versions[-1].number,
                activation_ms=chain.records[-1].activation_ms,
                replaced=[each.number for each in before.tail if not chain.has(each)],
                **where,
            )
        for each in chain.conflicts():
            if each not in before.rivals:
                log(logging.WARNING, "policy versions conflict", what=_lost(each), **where)
        if len(chain.history.closures) > len(before.history.closures):
            log(logging.INFO, "the lanes of removed writers are closed", **where)

    def _save(self, name: NamespaceId, saved: SavedChain) -> None:
        if self._folder is not None:
            for suffix, text in saved.files(self._saved_of(name)):
                make_folder(self._folder)
                sync_folder(self._folder.parent)
                write_whole(self._folder / (name.hex() + suffix), text.encode())
        self._saved[name] = saved

    def _replace(self, chains: Chains) -> None:
        if chains != self.chains:  # another object would start an exchange with every peer
            self.chains = chains
            self.metrics.versions = {k.hex(): v.versions[-1].number for k, v in chains.items()}
        self.changed.notify()


def read_chains(folder: Path) -> dict[NamespaceId, SavedChain]:
    """Return what a data folder has saved; raises `NodeError` if a file is unusable."""
    error, found = partial(NodeError, code="store.io"), dict[NamespaceId, SavedChain]()
    try:
        for suffix in SUFFIXES:
            for path in fs.glob(folder, "[0-9a-f]" * 40 + suffix):
                name = NamespaceId(bytes.fromhex(path.name.removesuffix(suffix)))
                data = read_bounded(path, FILE_BYTES_MAX)
                found[name] = found.get(name, SavedChain()).read(suffix, data, path, error)
    except OSError as cause:
        what = f"cannot read the received policies: {cause.strerror}"
        raise error(what, where=str(cause.filename or folder)) from cause
    return found


def read_histories(data_dir: Path, now_ms: int) -> dict[NamespaceId, PolicyHistory]:
    """Return the signed policies that a data folder's relay has; raises as `read_chains` does."""
    return {
        name: saved.restored([x.record for x in saved.configured], now_ms, lambda _: None).history
        for name, saved in read_chains(data_dir / CHAINS_FOLDER).items()
        if saved.configured
    }


def _with_versions(
    held: PolicyChain, offered: Sequence[Version], now_ms: int, *, backdate: bool
) -> PolicyChain:
    """Return the chain with a client's versions; raises unless it takes all of them."""
    merged = held.merged(offered)
    # An owner's file may begin before the operator's.
    for each in [x for x in offered if x.number >= held.versions[0].number] or offered:
        ours = held.by_number.get(each.number)
        if held.has(each):
            continue
        if not merged.has(each) or (ours is not None and ours.record.activation_ms <= now_ms):
            raise _superseded(each, held)
        check_keys_kept(
            merged.by_number.get(each.number - 1, each).record.policy, each.record.policy
        )
        if not backdate:
            _require_timely(each, now_ms)
    return merged.with_others(started(held.tail, now_ms), vouched=True)


def _next(chain: PolicyChain) -> int:
    return chain.versions[-1].number + 1


def _lost(rival: Version) -> str:
    return (
        f"two documents were signed as version {rival.number}, and the rules of "
        f"{rival.record.policy_hash.hex():.16} are not in force"
    )


def _of_owner(signed: SignedNode, chain: PolicyChain) -> bytes:
    """Return a node, which takes room on the disk, if the owner has signed it."""
    if not (identity_access(chain.records[-1].policy.owner, signed.signer) and signed.verify()):
        raise PolicyError("the owner has not signed it", where="list of messages")
    return signed.node


def _require_grace_over(part: ClosurePart, chain: PolicyChain, now_ms: int) -> None:
    named = [each for each in chain.records if each.policy_hash == part.policy_hash]
    if not named or now_ms < named[0].activation_ms + _GRACE_MS:
        raise GatewayError(
            "the grace of the version before it has not ended"
            if named
            else "this relay does not have the version that it names",
            where="closure",
            hint="close the lanes a minute after every relay has the version in force",
            code="gateway.conflict",
        )


def _keeping_starts(held: PolicyChain, offered: Sequence[Version], now_ms: int) -> list[Version]:
    """Return the offer with our document wherever it would backdate a policy that has started.

    A document that was refused as late stays validly signed, and outranks the one signed in its
    place. Both have the same rules, so taking it would only invalidate accepted messages.
    """

    def chosen(theirs: Version) -> Version:
        ours = held.by_number.get(theirs.number, theirs)
        backdates = theirs.record.activation_ms + _LATE_MS < ours.record.activation_ms <= now_ms
        same_rules = ours.record.policy_hash == theirs.record.policy_hash
        return ours if backdates and same_rules else theirs

    return [chosen(each) for each in offered]


def _superseded(version: Version, held: PolicyChain) -> GatewayError:
    return GatewayError(
        "another document with this version has started or takes precedence",
        where=f"version {version.number}",
        hint=f"see `luxrelay policy show`; the owner can publish it as version {_next(held)}",
        code="gateway.conflict",
    )


def _require_timely(version: Version, now_ms: int) -> None:
    late_ms = now_ms - version.document.activation_ms
    if late_ms > _LATE_MS:
        raise GatewayError(
            f"its start was {late_ms / 1000:,.0f} s ago, so what the writers that it removes "
            "have published since would become invalid",
            where=f"version {version.number}",
            hint="delete this document and sign the unchanged policy with `--activation-ms now`, "
            "or publish this one with --backdate",
        )
