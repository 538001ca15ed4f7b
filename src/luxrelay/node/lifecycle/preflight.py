"""Loads what a start loads beyond the configuration, with the start's code, and changes nothing."""

import os
import shutil
import tempfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from ipaddress import ip_address
from pathlib import Path

from luxrelay.base.gate import is_loopback
from luxrelay.base.os import fs
from luxrelay.bus.policies.saved_chain import CHAINS_FOLDER
from luxrelay.errors import ConfigError, LuxRelayError, StoreError
from luxrelay.gossip import PeerId
from luxrelay.keyfile import read_key_file
from luxrelay.node.cluster.consortium.files import RosterFiles
from luxrelay.node.cluster.consortium.problems import roster_problems
from luxrelay.node.config.loading import NodeConfig
from luxrelay.node.config.retention import require_choice, require_lanes
from luxrelay.node.core.access.revocations import Revocations
from luxrelay.node.core.access.revoked_tokens import RevokedTokens
from luxrelay.node.core.access.tokens import TokenFile
from luxrelay.node.core.groups.storage.folder import GROUPS_FOLDER, check_folder
from luxrelay.node.core.topics.hosted import FOLLOWED_FILE
from luxrelay.node.core.topics.policy_store import read_chains
from luxrelay.node.folder import IDENTITY_FILE, STORE_FOLDER, _check_folder, peer_id_of
from luxrelay.node.lifecycle.repair import REQUEST_FILE
from luxrelay.node.lifecycle.shared_past import shared_past
from luxrelay.node.lifecycle.wider_share import require_no_eviction
from luxrelay.node.net.addresses import (
    parse_listen_address,
    parse_peer_address,
    peer_id_from_text,
    peer_text,
)
from luxrelay.node.net.bans import BanList
from luxrelay.node.parts.foundation import BANS_FILE
from luxrelay.node.parts.store import require_ephemeral, require_same_signing, store_config_of
from luxrelay.node.parts.tuning import read_places
from luxrelay.node.policies import CurrentPolicies, hosted_of
from luxrelay.node.store import RelayStore
from luxrelay.node.store.durability.folder import DATABASE, holds_no_store, is_older
from luxrelay.node.store.layout import LAYOUT_VERSION
from luxrelay.node.store.maintenance.forecast import stored_topics


def start_problems(config: NodeConfig, now_ms: int) -> list[ConfigError]:
    """Return the errors with which a start would refuse the relay's files, and open choices."""
    found = []
    for load in _loaders(config, now_ms):
        try:
            load()
        except LuxRelayError as error:
            found.append(ConfigError(error.what, where=error.where, hint=error.hint))
        except OSError as error:
            what, where = f"cannot be read: {error.strerror}", error.filename or config.data_dir
            found.append(ConfigError(what, where=str(where), hint="run this as the relay's user"))
    return found


def peer_doubts(config: NodeConfig) -> Iterator[str]:
    """Yield warnings on peers that a start accepts: the relay itself, and those of a roster.

    Its own entry beside others is fine, so that all relays can have the same list.
    """
    own, peers = None, [parse_peer_address(each) for each in config.gossip_peers]
    if fs.exists(identity := config.tokens_dir / IDENTITY_FILE):
        with suppress(LuxRelayError, OSError):  # `start_problems` reports it
            own = peer_id_from_text(peer_id_of(read_key_file(identity)))
    yield from _roster_doubts(config, own, [peer for _, peer in peers])
    if {peer for _, peer in peers} == {own}:
        yield "gossip.peers names only this relay itself; give the other relay's `luxrelay node id`"
    for listening in map(parse_listen_address, config.gossip_listen):
        for at, peer in peers:
            is_any = ip_address(listening.host).is_unspecified and is_loopback(at.host)
            if peer != own and at.port == listening.port and (at.host == listening.host or is_any):
                yield f"gossip.peers has {at.text}, but this relay itself listens there"


def _roster_doubts(config: NodeConfig, own: bytes | None, peers: list[PeerId]) -> Iterator[str]:
    if (path := config.consortium.roster) is not None:
        if (spare := config.copies_dir) is not None and not os.access(spare, os.W_OK):
            yield (
                f"{spare} cannot be written, so the relay can forget removed members and erasures "
                "with its data folder; name a writable folder on another volume in node.spare_dir"
            )
        with suppress(ConfigError):  # `start_problems` reports it
            files = RosterFiles(path, config.data_dir, spare_dir=config.copies_dir)
            cluster = list(map(peer_text, peers))
            share = config.consortium.share
            for each in roster_problems(files.at_start, peer_text(own or b""), cluster, share):
                yield f"{each.text}; {each.remedy}"
            yield from shared_past(files, share, [own or b"", *peers], _stored_topics(config))


def _stored_topics(config: NodeConfig) -> Mapping[str, int]:
    path = config.data_dir / STORE_FOLDER
    names = {x.namespace_id: x.content_topic for x in config.namespaces if x.content_topic}
    with suppress(StoreError, OSError):  # `deletion_warnings` reports it
        if fs.exists(path / DATABASE):
            return stored_topics(path, store_config_of(config), names)
    return {}


def _loaders(config: NodeConfig, now_ms: int) -> Iterator[Callable[[], object]]:
    data = config.data_dir
    yield lambda: require_ephemeral(config, CurrentPolicies(config), now_ms)
    if (places := config.peering.tuning.places) is not None:
        yield partial(read_places, places)
    yield partial(_check_folder, data, config.keys_dir)
    yield Revocations(data).check
    yield RevokedTokens(data, TokenFile(config.tokens_dir, config.gateway.tokens_max)).check
    if config.consortium.roster is not None:
        yield partial(RosterFiles, config.consortium.roster, data)
        yield partial(require_no_eviction, config)
    yield partial(read_chains, data / CHAINS_FOLDER)
    yield partial(_on_copy, data / BANS_FILE, lambda path: BanList(1, path).load(0))
    yield partial(
        _on_copy, data / FOLLOWED_FILE, lambda x: hosted_of(replace(config, data_dir=x.parent))
    )
    yield partial(_open_store, config, now_ms)
    yield partial(require_choice, config, now_ms)
    yield partial(require_lanes, config)
    if config.gateway.listen:
        yield TokenFile(config.tokens_dir, config.gateway.tokens_max).check
        yield partial(check_folder, data / GROUPS_FOLDER)


def _on_copy(path: Path, load: Callable[[Path], object]) -> None:
    """Load a copy of a file whose loader would move a damaged one aside."""
    if fs.exists(path):
        with tempfile.TemporaryDirectory() as folder:
            try:
                load(shutil.copyfile(path, Path(folder, path.name)))
            except LuxRelayError as error:
                raise ConfigError(error.what, where=str(path), hint=error.hint) from error


def _open_store(config: NodeConfig, now_ms: int) -> None:
    path = config.data_dir / STORE_FOLDER
    is_new = not fs.exists(path / DATABASE) and not holds_no_store(path)
    if is_new or fs.exists(config.data_dir / REQUEST_FILE):
        return  # the start makes or repairs it
    try:
        with RelayStore.open_read_only(path, store_config_of(config), now_ms=now_ms) as store:
            require_same_signing(config, store, now_ms)
    except StoreError as error:
        # A reader fails on more than a start does: a store in use, or one that lacks a table. That
        # must not keep systemd from starting the relay, and `deletion_warnings` reports it.
        unsure = error.code in {"store.locked", "store.io"}
        if not (unsure or (error.code == "store.version" and is_older(path, LAYOUT_VERSION))):
            raise
