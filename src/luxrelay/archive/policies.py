"""Extends the policies that an archive was given by the documents that relays have.

They are verified as a relay verifies them, and saved in the archive, so that an audit or a restore
needs no relay to check old messages.
"""

import logging
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from luxrelay.archive.tables.folder import ArchiveFolder, reaching
from luxrelay.archive.tables.root import names_in, write_whole
from luxrelay.bus import MsgHeader, NamespaceId
from luxrelay.bus.policies.policy_chain import (
    Document,
    PolicyChain,
    Version,
    decode_document,
    started,
)
from luxrelay.bus.policies.saved_chain import CHAINS_FOLDER, SUFFIXES, SavedChain
from luxrelay.errors import ArchiveError, PolicyError, SyncRemoteError, SyncUnreachableError
from luxrelay.spark.jvm_errors import carry
from luxrelay.spark.rows.rules import CODE_ERASED, NO_SUCH_VERSION, ArchiveRules
from luxrelay.spark.source.connection import SURVEY_THREADS, connect
from luxrelay.spark.source.options import SourceOptions
from luxrelay.spark.source.outage import Outage
from luxrelay.sync.policy_exchange import Chains, decode, encode, openings, reply
from luxrelay.sync.rpc.faults import is_denied

if TYPE_CHECKING:
    import pyarrow as pa

    from luxrelay.spark.source.task_source import Check


class _FetchedChains(NamedTuple):
    chains: Chains
    """The chains with the relay's versions merged in; empty if the call failed."""
    unfetched: str = ""
    """Why the relay may have further ones."""


def current_rules(
    rules: ArchiveRules | None,
    folder: ArchiveFolder,
    relays: SourceOptions | None = None,
) -> ArchiveRules:
    """Return the rules with the versions that the archive has saved, after adding the relays'.

    Raises:
        ArchiveError: a file of saved versions cannot be read or written.
        SyncUnreachableError: no relay answers; going on could reject valid messages.

    """
    if rules is None or not rules.parents:
        return rules or ArchiveRules()
    files, saved = _saved(rules, folder)
    chains = dict(saved)
    answers: dict[str, _FetchedChains] = {}
    if relays is not None and saved:
        answers = Outage(relays.outage_ms).outlast(partial(_ask_all, saved, relays))
        for relay, found in answers.items():
            for name, chain in found.chains.items():
                chains[name] = _merged(chains[name], chain.versions, chain.others, relay)
    for name, chain in chains.items():
        if chain is not saved[name]:
            with reaching(folder.path, "written to"):
                for suffix, text in files[name].holding(chain).files(files[name]):
                    write_whole(folder.path / CHAINS_FOLDER / (name.hex() + suffix), text)
    return replace(
        rules,
        _histories={name: chain.history for name, chain in chains.items()},
        _unfetched={relay: each.unfetched for relay, each in answers.items() if each.unfetched},
    )


def require_versions(
    unfetched: Mapping[str, str], check: Check, batches: Iterable[pa.RecordBatch]
) -> Iterator[pa.RecordBatch]:
    """Check rows on an executor, and fail if one may be rejected only for a missing version.

    Offsets and the handoff would pass a rejected row, and its relay would then delete the message.
    """
    for checked in check(batches):
        for row, reason in enumerate(checked.column("reason").to_pylist()):
            if reason != NO_SUCH_VERSION or checked.column("code")[row].as_py() == CODE_ERASED:
                continue
            if (relay := checked.column("relay")[row].as_py()) in unfetched:
                header = MsgHeader.decode(checked.column("header")[row].as_py())
                raise carry(
                    ArchiveError(
                        f"a message is bound to policy {header.policy_hash.hex()}, which the "
                        f"archive could not fetch from its relay: {unfetched[relay]}",
                        where=relay,
                        hint="run it again; if this lasts, add the relay's versions to --policies, "
                        "or leave the relay out",
                        code="archive.failed",
                    )
                )
        yield checked


def _saved(
    rules: ArchiveRules, folder: ArchiveFolder
) -> tuple[dict[NamespaceId, SavedChain], Chains]:
    """Return what the archive's files hold, and the chains that follow from them."""
    files: dict[NamespaceId, SavedChain] = {}
    chains: dict[NamespaceId, PolicyChain] = {}
    error, place = partial(ArchiveError, code="archive.failed"), folder.path / CHAINS_FOLDER
    with reaching(folder.path):
        present = names_in(place)
        for name in rules.parents:
            records = rules.registry.history(name)
            if not records or not all(each.document for each in records):
                continue  # a program has pinned an unsigned policy
            files[name] = SavedChain()
            for suffix in SUFFIXES:
                if (path := place / (name.hex() + suffix)).name in present:
                    files[name] = files[name].read(suffix, path.read_bytes(), path, error)
            chains[name] = files[name].restored(records, _now_ms(), partial(_warn, str(place)))
    return files, chains


def _merged(
    chain: PolicyChain, versions: Sequence[Version], others: Sequence[Document], source: str
) -> PolicyChain:
    losers = started((*chain.tail, *versions), _now_ms())
    try:
        chain = chain.merged(versions)
    except PolicyError as error:
        _warn(source, error)
    return chain.with_others((*losers, *others), vouched=True)


def _warn(source: str, error: PolicyError) -> None:
    logging.getLogger("luxrelay.archive").warning(
        "policy %s from %s is not used: %s", error.where, source, error.what
    )


def _now_ms() -> int:
    return time.time_ns() // 1_000_000


def _ask_all(chains: Chains, options: SourceOptions) -> dict[str, _FetchedChains]:
    with ThreadPoolExecutor(min(SURVEY_THREADS, len(options.relays))) as pool:
        answers = list(pool.map(partial(_ask, chains, options), options.relays))
    if any(each.chains for each in answers):
        return dict(zip(options.relays, answers, strict=True))
    raise SyncUnreachableError(
        f"no relay answers: {answers[0].unfetched}", where=", ".join(options.relays)
    )


def _after_refusal(error: SyncRemoteError, chains: Chains) -> _FetchedChains:
    if error.unimplemented:
        return _FetchedChains(chains, "the server does not pass versions on")
    if is_denied(error):
        return _FetchedChains(chains, "a gateway does not pass versions on; a sync port does")
    return _FetchedChains({}, error.what)


def _ask(held: Chains, options: SourceOptions, relay: str) -> _FetchedChains:
    chains = dict(held)
    newest: dict[NamespaceId, int] = {}

    def answer(frame: bytes) -> bytes:
        states = decode(frame)
        for state in states:
            if (name := state.namespace_id) in chains:
                newest[name] = state.newest
                offered = [Version.decode(each) for each in state.documents]
                others = [decode_document(each) for each in state.other_documents]
                chains[name] = _merged(chains[name], offered, others, relay)
        # An archive only reads: its files may have a version that is not published yet.
        return encode(x._replace(documents=(), other_documents=()) for x in reply(chains, states))

    try:
        with connect(relay, options) as client:
            for request in map(encode, openings(held)):
                client._exchange_policies(request, answer)  # noqa: SLF001
    except (SyncUnreachableError, PolicyError) as error:
        return _FetchedChains({}, error.what)
    except SyncRemoteError as error:
        return _after_refusal(error, chains)
    for name, number in newest.items():
        if number > (last := chains[name].versions[-1].number):
            why = f"it has version {number} for {name.hex()}, but gave no valid version {last + 1}"
            return _FetchedChains(chains, why)
    return _FetchedChains(chains)
