"""The data folder of a node: its identity, its store, and where it listens now.

Source: decisions J10: a foreign folder is refused, unchanged.
"""

import errno
import json
import os
import shutil
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final

from luxrelay.base.os import fs
from luxrelay.base.os.files import make_folder, make_private, read_bounded, write_whole
from luxrelay.base.parsing.text import parse_json
from luxrelay.bus import SigningKey
from luxrelay.bus.policies.saved_chain import CHAINS_FOLDER, SUFFIXES
from luxrelay.bus.proofs.storage_receipt import peer_text
from luxrelay.bus.topics.topic_names import TopicNames
from luxrelay.errors import CATALOGUE, KeyFileError, NodeError
from luxrelay.keyfile import create_key_file, read_or_create
from luxrelay.node.changes.file import CHANGES_FILE
from luxrelay.node.cluster.consortium.files import SAVED_FILES
from luxrelay.node.cluster.erasure.order_file import ORDERS_FILE, ORDERS_LOCK
from luxrelay.node.core.access.lane_file import LANES_FILE
from luxrelay.node.core.access.revocations import REVOKED_FILE, files_of
from luxrelay.node.core.access.revoked_tokens import REVOKED_TOKENS_FILE
from luxrelay.node.core.access.tokens import TOKENS_FILE
from luxrelay.node.core.groups.storage.folder import GROUPS_FOLDER, STATE_SUFFIXES
from luxrelay.node.mesh.only_copies.saved import ONLY_COPIES_FILE
from luxrelay.node.store.durability.folder import MARKER, holds_no_store

IDENTITY_FILE: Final = "identity.pem"
STORE_FOLDER: Final = "store"
RUNTIME_FILE: Final = "runtime.json"
PEERS_FILE: Final = "peers.json"
TOPICS_FILE: Final = "topics.json"
_TOPICS_BYTES_MAX: Final = 16 * 1024 * 1024
_NEW_IDENTITY: Final = (
    f"go on with store and tokens under a new peer id: luxrelay keys new FOLDER/{IDENTITY_FILE}"
)
"""What to do when the key is lost for good; docs/how-to/backup.md has it at length."""
_RUNTIME_BYTES_MAX: Final = 1024 * 1024


@dataclass(frozen=True, slots=True, kw_only=True)
class RuntimeInfo:
    """The process id and the addresses of a running node."""

    pid: int
    """Its process."""
    peer_id: str
    """Its libp2p identity, base58."""
    gossip: tuple[str, ...]
    """Multiaddresses with the peer id."""
    sync: str
    """``host:port`` of RelaySync."""
    http: str
    """``host:port`` of the observation pages."""
    gateway: str = ""
    """``host:port`` of the gateway; empty when it is off."""
    admin: str = ""
    """``host:port`` of the admin calls; empty when they are off."""
    grpc: str = ""
    """``host:port`` of the gateway over gRPC; empty when it is off."""
    grpc_admin: str = ""
    """``host:port`` of the admin calls over gRPC; empty when they are off."""


class DataFolder:
    """Opens a data folder, or refuses one that is not ours."""

    def __init__(self, path: Path, keys_dir: Path | None = None) -> None:
        """Make the folder, or take one that holds a node's identity, or an empty one.

        Args:
            path: The data folder.
            keys_dir: Where identity and tokens are, if not in the data folder.

        Raises:
            NodeError: it holds something else, cannot be made, or cannot be made private
                (``store.foreign``, ``store.io``).

        """
        self.path = path
        self._keys_dir = keys_dir
        self.restricted: list[str]
        """The paths whose permissions were tightened at opening; the folder itself is ``.``."""
        try:
            _require_ours(path)
            make_folder(path)
            # A folder in the store's place that is none of ours is refused later, and unchanged.
            apart = [self.store] if holds_no_store(self.store) else []
            self.restricted = make_private(path, apart=apart)
        except OSError as error:
            raise NodeError(
                f"cannot use the data folder: {error.strerror}",
                where=str(error.filename or path),
                code="store.io",
            ) from error

    @property
    def store(self) -> Path:
        """The folder of the relay's store."""
        return self.path / STORE_FOLDER

    def identity(self) -> SigningKey:
        """Return the node's identity key, made on the first start."""
        if self._keys_dir is not None:
            return self._identity_from(self._keys_dir / IDENTITY_FILE)
        new = not os.path.lexists(self.path / IDENTITY_FILE)
        try:
            key = read_or_create(self.path / IDENTITY_FILE)
        except KeyFileError as error:
            # What keeps the right file from being read has its own remedy; this is none of a key's.
            if error.hint != CATALOGUE[error.code].remedy:
                raise
            hint = f"put back a copy of it (mode 0600), or {_NEW_IDENTITY}"
            raise KeyFileError(error.what, where=error.where, hint=hint, code=error.code) from error
        if new:
            # Nobody knows a new identity, so the first start need not wait for a peer.
            with suppress(OSError):
                write_whole(self.path / PEERS_FILE, b'{"version": 1, "peers": []}')
        return key

    def _identity_from(self, path: Path) -> SigningKey:
        key = _given_identity(path)
        if not os.path.lexists(self.path / IDENTITY_FILE):  # the file marks a data folder as one
            create_key_file(self.path / IDENTITY_FILE, key)
        return key

    def prepare_store(self, *, in_cluster: bool) -> bool:
        """Return whether the store will be new; call it before the store is opened.

        Raises:
            NodeError: the disk refuses the pending files (``store.io``).

        """
        is_new = not fs.exists(self.store / MARKER)
        if is_new and in_cluster:
            _await_revocations(self.path)
        return is_new

    def name_topics(self, topics: Iterable[str]) -> None:
        """Save the names of topics for `topic_names`; a store knows only their ids."""
        with suppress(OSError):
            write_whole(self.path / TOPICS_FILE, json.dumps([*filter(None, topics)]).encode())

    def announce(self, runtime: RuntimeInfo) -> bool:
        """Write where the node listens, whole or not at all; return False if the disk is full.

        Raises:
            NodeError: the disk refuses it for another reason (``store.io``).

        """
        place = self.path / RUNTIME_FILE
        try:
            write_whole(place, json.dumps(asdict(runtime), indent=1).encode() + b"\n")
        except OSError as error:
            if error.errno not in {errno.ENOSPC, errno.EDQUOT}:
                raise NodeError(
                    f"cannot write the data folder: {error.strerror}",
                    where=str(place),
                    code="store.io",
                ) from error
            with suppress(OSError):  # it is outdated, and its space may be enough for the next try
                place.unlink()
            return False
        return True

    def withdraw(self) -> None:
        """Remove what `announce` wrote, if it is still ours and the disk lets us."""
        runtime = read_runtime(self.path)
        if runtime is not None and runtime.pid == os.getpid():
            with suppress(OSError):  # its process id tells a stale file anyway
                (self.path / RUNTIME_FILE).unlink(missing_ok=True)


def _await_revocations(path: Path) -> None:
    """Note durably that a data folder may lack revocations; raises `NodeError`."""
    try:
        for name in REVOKED_FILE, REVOKED_TOKENS_FILE:
            *_, pending = files_of(name)
            write_whole(path / pending, b"")
    except OSError as error:
        raise NodeError(
            f"cannot write the data folder: {error.strerror}", where=str(path), code="store.io"
        ) from error


def _require_ours(path: Path) -> None:
    """Refuse a folder that is neither empty nor a node's; raises `NodeError` or `OSError`."""
    if fs.exists(path) and not fs.is_dir(path):
        raise NodeError("the data folder is a file", where=str(path), code="store.foreign")
    names = {entry.name for entry in path.iterdir()} if fs.exists(path) else set()
    # A first start that was killed leaves the unfinished identity behind, and nothing else.
    names -= {name for name in names if name.startswith(f".{IDENTITY_FILE}.")}
    if IDENTITY_FILE not in names and not all(_is_saved_state(path / x) for x in names):
        raise _without_identity(path, names)


def _given_identity(path: Path) -> SigningKey:
    """Return the identity in ``node.keys_dir``."""
    if not fs.exists(path):  # a new key would lock the relay out of its peers' lists
        raise NodeError(
            f"node.keys_dir has no {IDENTITY_FILE}",
            where=str(path.parent),
            hint=f"move the relay's there, or make a new one: luxrelay keys new {path}",
            code="store.foreign",
        )
    return read_or_create(path)


def _check_folder(path: Path, keys_dir: Path | None) -> None:
    """Raise what opening a data folder and reading its identity would, and change nothing."""
    _require_ours(path)
    if keys_dir is not None:
        _given_identity(keys_dir / IDENTITY_FILE)
    elif fs.exists(path / IDENTITY_FILE):
        read_or_create(path / IDENTITY_FILE)


def peer_id_of(identity: SigningKey) -> str:
    """Return the peer id of a relay with this identity key."""
    return peer_text(identity.public_field[1:])


def topic_names(data_dir: Path) -> TopicNames:
    """Return the topics that the relay of a data folder carried last."""
    try:
        return TopicNames(parse_json(read_bounded(data_dir / TOPICS_FILE, _TOPICS_BYTES_MAX)))
    except OSError, ValueError, TypeError, AttributeError:
        return TopicNames()


def complete_folder(path: Path, old: Path | None = None) -> str:
    """Prepare a folder with a restored store for a node's start; describe its identity.

    A relay cannot start on a bare store, so every import, repair and restore ends with this.

    Args:
        path: Holds the store.
        old: The data folder that it replaces: identity, tokens, bans and all else but the store
            are copied from there.

    Raises:
        NodeError: the disk refuses it (``store.io``).
        KeyFileError: the identity cannot be used.

    """
    try:
        if old is not None and fs.exists(old / IDENTITY_FILE):
            # The identity comes last: a node refuses a folder that was left half done.
            apart = {STORE_FOLDER, RUNTIME_FILE, IDENTITY_FILE}
            for entry in old.iterdir():
                if entry.name not in apart and not path.resolve().is_relative_to(entry.resolve()):
                    copy = shutil.copytree if fs.is_dir(entry) else shutil.copy2
                    copy(entry, path / entry.name)
            shutil.copy2(old / IDENTITY_FILE, path / IDENTITY_FILE)
            return f"{path} has the identity and the tokens of {old}: run one of the two only"
        names = {entry.name for entry in path.iterdir()}
    except OSError as error:
        raise NodeError(
            f"cannot write the data folder: {error}", where=str(path), code="store.io"
        ) from error
    if IDENTITY_FILE in names:
        _await_revocations(path)
        return f"{path} keeps its identity"
    # A node makes all of its folder private, whoever's it is.
    if names - {ORDERS_FILE} != {STORE_FOLDER}:
        return f"{path} holds other files and no {IDENTITY_FILE}: no node starts on it as it is"
    read_or_create(path / IDENTITY_FILE)
    _await_revocations(path)
    DataFolder(path)
    return f"{path} has a new identity; copy the old {IDENTITY_FILE} over it to keep a peer id"


def _is_saved_state(folder: Path) -> bool:
    """Return whether a running relay has written a folder again after its data was deleted."""
    files = {CHANGES_FILE, LANES_FILE, ORDERS_FILE, ORDERS_LOCK, *SAVED_FILES}
    files.update(files_of(REVOKED_FILE), files_of(REVOKED_TOKENS_FILE))
    if folder.name in {*files, ONLY_COPIES_FILE}:
        return True
    suffixes = {GROUPS_FOLDER: STATE_SUFFIXES, CHAINS_FOLDER: tuple(SUFFIXES)}
    if folder.name not in suffixes or not fs.is_dir(folder):
        return False
    return any(each.name.endswith(suffixes[folder.name]) for each in folder.iterdir())


def _without_identity(path: Path, names: set[str]) -> NodeError:
    """Return why a folder is refused: a node's that has lost its key, or somebody else's."""
    if MARKER in names:
        return NodeError(
            "this is a store, not the data folder around it",
            where=str(path),
            hint=f"set data_dir to a folder that holds it under the name {STORE_FOLDER!r}",
            code="store.foreign",
        )
    if names & {STORE_FOLDER, TOKENS_FILE}:
        return NodeError(
            f"the data folder of a node has lost its key, {IDENTITY_FILE}",
            where=str(path),
            hint=f"put back a copy of it (mode 0600), or {_NEW_IDENTITY}",
            code="store.foreign",
        )
    return NodeError(
        f"the data folder holds {min(names)!r} and no identity of a node",
        where=str(path),
        code="store.foreign",
    )


def read_runtime(data_dir: Path) -> RuntimeInfo | None:
    """Return where the node of ``data_dir`` listens; None without a readable runtime file."""
    try:
        loaded = parse_json(read_bounded(data_dir / RUNTIME_FILE, _RUNTIME_BYTES_MAX))
        return RuntimeInfo(
            pid=int(loaded["pid"]),
            peer_id=str(loaded["peer_id"]),
            gossip=tuple(map(str, loaded["gossip"])),
            sync=str(loaded["sync"]),
            http=str(loaded["http"]),
            gateway=str(loaded.get("gateway", "")),
            admin=str(loaded.get("admin", "")),
            grpc=str(loaded.get("grpc", "")),
            grpc_admin=str(loaded.get("grpc_admin", "")),
        )
    except OSError, ValueError, KeyError, TypeError:
        return None
