"""Extends the policies that an archive was given by the later versions that relays have.

They are verified as a relay verifies them, and saved in the archive, so that an audit or a restore
needs no relay to check old messages.
"""

from __future__ import annotations

import logging
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial

from luxrelay.archive.rows.rules import ArchiveRules
from luxrelay.archive.source._outage import Outage
from luxrelay.archive.source.options import SourceOptions
from luxrelay.archive.source.relays import SURVEY_THREADS, connect
from luxrelay.archive.tables.folder import ArchiveFolder, reaching
from luxrelay.archive.tables.root import names_in, write_whole
from luxrelay.bus import NamespaceId
from luxrelay.bus._policy_chain import CHAINS_FOLDER, PolicyChain, Version, read_saved
from luxrelay.errors import ArchiveError, PolicyError, SyncRemoteError, SyncUnreachableError
from luxrelay.sync._policy_exchange import Chains, decode, encode, openings, reply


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
    saved = _saved(rules, folder)
    chains = dict(saved)
    if relays is not None and saved:
        for found in Outage(relays.outage_ms).outlast(partial(_ask_all, saved, relays)):
            for name, chain in found.items():
                chains[name] = _merged(chains[name], list(chain.versions), "a relay")
    for name, chain in chains.items():
        if chain is not saved[name]:
            with reaching(folder.path, "written to"):
                write_whole(folder.path / CHAINS_FOLDER / f"{name.hex()}.json", chain.saved())
    histories = {name: chain.records for name, chain in chains.items()}
    return replace(rules, registry=rules.registry._with_histories(histories))  # noqa: SLF001


def _saved(rules: ArchiveRules, folder: ArchiveFolder) -> Chains:
    chains: dict[NamespaceId, PolicyChain] = {}
    error = partial(ArchiveError, code="archive.failed")
    with reaching(folder.path):
        files = names_in(folder.path / CHAINS_FOLDER)
        for name in rules.parents:
            records = rules.registry.history(name)
            if not records or not all(each.document for each in records):
                continue  # a program has pinned an unsigned policy
            chains[name] = PolicyChain.trusting(records)
            if (path := folder.path / CHAINS_FOLDER / f"{name.hex()}.json").name in files:
                versions = read_saved(path.read_bytes(), path, error)
                chains[name] = _merged(chains[name], versions, str(path))
    return chains


def _merged(chain: PolicyChain, versions: list[Version], source: str) -> PolicyChain:
    try:
        return chain.merged(versions)
    except PolicyError as error:
        logging.getLogger("luxrelay.archive").warning(
            "policy %s from %s is not used: %s", error.where, source, error.what
        )
        return chain


def _ask_all(chains: Chains, options: SourceOptions) -> list[Chains]:
    with ThreadPoolExecutor(min(SURVEY_THREADS, len(options.relays))) as pool:
        answers = list(pool.map(partial(_ask, chains, options), options.relays))
    if found := [each for each in answers if not isinstance(each, str)]:
        return found
    raise SyncUnreachableError(f"no relay answers: {answers[0]}", where=", ".join(options.relays))


def _ask(held: Chains, options: SourceOptions, relay: str) -> Chains | str:
    """Return the chains with one relay's versions, or why it did not answer."""
    chains = dict(held)

    def answer(frame: bytes) -> bytes:
        states = decode(frame)
        for name, _, _, documents in states:
            if name in chains:
                chains[name] = _merged(chains[name], [*map(Version.decode, documents)], relay)
        # An archive only reads: its files may have a version that is not published yet.
        return encode(each._replace(documents=()) for each in reply(chains, states))

    try:
        with connect(relay, options) as client:
            for request in map(encode, openings(held)):
                client._exchange_policies(request, answer)  # noqa: SLF001
    except (SyncUnreachableError, PolicyError) as error:
        return error.what
    except SyncRemoteError as error:
        if not error.unimplemented:
            return error.what
    return chains
