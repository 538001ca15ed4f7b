"""Adds relays to the folder that `luxrelay cluster init` wrote, and takes them out.

The relays' own files are the only record of a cluster. They are edited in place, with their
comments, and a new relay's file is a copy of an existing one, so an operator's changes carry over.
"""

import re
import shutil
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from ipaddress import ip_address
from pathlib import Path
from typing import Any, Final

import tomlkit

from luxrelay.base.os import fs
from luxrelay.base.os.files import make_folder, sync_folder, write_whole
from luxrelay.base.parsing.textfile import read_text
from luxrelay.errors import UsageError
from luxrelay.keyfile import read_key_file, read_or_create
from luxrelay.node.config.loading import FILE_BYTES_MAX, NodeConfig, load_config
from luxrelay.node.core.access.tokens import TOKENS_FILE
from luxrelay.node.core.topics.hosted import HostedNamespace
from luxrelay.node.deployment.certificates import CertificateHolder, issue, saved_authority
from luxrelay.node.deployment.containers import COMPOSE_FILE, KUSTOMIZATION_FILE
from luxrelay.node.deployment.plan import (
    CERTIFICATE_FILE,
    CERTIFICATE_KEY_FILE,
    CONFIG_FILE,
    KEYS_FOLDER,
    PORT_STEP,
    PlannedRelay,
    own_settings,
    plan_relays,
)
from luxrelay.node.folder import IDENTITY_FILE, peer_id_of
from luxrelay.node.lifecycle.former_store import HAS_RUN_FILE

_REMOVED: Final = "relay.toml.removed"
_NAME: Final = re.compile(r"relay-([1-9][0-9]{0,5})")
_NOT_SHARED: Final = {
    "gossip": ("announce", "validator_proof"),
    "sync": ("validator_proof",),
    "gateway": ("hosts", "grpc_listen", "grpc_admin_listen"),
}
"""Keys that belong to one relay's address or keys, and that `own_settings` may not replace."""


@dataclass(frozen=True, slots=True)
class ClusterMember:
    """One relay of the folder."""

    path: Path
    """Its configuration file."""
    config: NodeConfig
    peer_id: str

    @property
    def name(self) -> str:
        """The name of its folder."""
        return self.path.parent.name

    @property
    def gossip(self) -> str:
        """The multiaddress at which its peers dial it."""
        return (
            f"{(self.config.peering.announce or self.config.gossip_listen)[0]}/p2p/{self.peer_id}"
        )

    @property
    def place(self) -> PlannedRelay:
        """Its host, and the port of its gateway."""
        port = self.config.gateway.listen.rpartition(":")[2]
        return PlannedRelay(self.name, self.gossip.split("/")[2], int(port or 0))

    @property
    def sync(self) -> str:
        """The address at which its peers reach its sync port."""
        port = int(self.config.sync_listen.rpartition(":")[2])
        return PlannedRelay("", self.place.host, port).address()

    @property
    def url(self) -> str:
        """The address of its gateway."""
        return f"{'https://' * bool(self.config.gateway.tls_certificate)}{self.place.address()}"


def members_of(folder: Path) -> list[ClusterMember]:
    """Return the relays of a folder, by number.

    Raises:
        LuxRelayError: there is none, or a file cannot be used.

    """
    paths = [folder / f"relay-{number}" / CONFIG_FILE for number in _numbers(folder)]
    members = [_member(path) for path in paths if fs.exists(path)]
    if not members:
        hint = "give the folder that `luxrelay cluster init` wrote with --dir"
        raise UsageError(f"there is no relay-N/{CONFIG_FILE}", where=str(folder), hint=hint)
    return members


def runs_in_containers(folder: Path) -> bool:
    """Return whether a cluster's folder was written for Compose or Kubernetes."""
    return any(fs.exists(folder / name) for name in (COMPOSE_FILE, KUSTOMIZATION_FILE))


def _numbers(folder: Path) -> list[int]:
    """Return the numbers of all relays, removed ones too: a name is never used again."""
    found = (_NAME.fullmatch(each.name) for each in fs.glob(folder, "relay-*"))
    return sorted(int(each[1]) for each in found if each)


def _member(path: Path) -> ClusterMember:
    config = load_config(path)
    identity = read_key_file((config.keys_dir or config.data_dir) / IDENTITY_FILE)
    member = ClusterMember(path, config, peer_id_of(identity))
    if member.place.ip_version and ip_address(member.place.host).is_unspecified:
        hint = "set gossip.announce to the address at which its peers reach it"
        raise UsageError("the relay's address is not known", where=str(path), hint=hint)
    return member


def add_member(
    folder: Path, host: str | None, port: int | None, authority_key: Path
) -> ClusterMember:
    """Write the folder of one more relay, whole or not at all, and name it in the others' files.

    Raises:
        LuxRelayError: an argument or a file cannot be used.
        OSError: the folder cannot be written.

    """
    members = members_of(folder)
    model, place = members[0], _place(folder, members, host, port)
    draft = Path(tempfile.mkdtemp(prefix=".relay.", dir=folder))
    try:
        make_folder(draft / KEYS_FOLDER)
        peer_id = peer_id_of(read_or_create(draft / KEYS_FOLDER / IDENTITY_FILE))
        # The cluster has a past, for which this relay must not vouch as at a first start.
        write_whole(draft / KEYS_FOLDER / HAS_RUN_FILE, b"")
        tokens = [each.config.tokens_dir / TOKENS_FILE for each in members]
        if tokens := [each for each in tokens if fs.exists(each)]:
            # The newest, because tokens are changed at one relay and copied to the others.
            newest = max(tokens, key=lambda each: each.stat().st_mtime_ns)
            write_whole(draft / KEYS_FOLDER / TOKENS_FILE, newest.read_bytes())
        document = _own_document(model, place, members, peer_id)
        if _has_tls(model.config):
            authority = saved_authority(folder, authority_key, datetime.now(UTC))
            issue(folder, authority, CertificateHolder.relay(place, draft))
        _copy_named_files(document, model.path.parent, draft)
        write_whole(draft / CONFIG_FILE, tomlkit.dumps(document).encode())
        _connect([_member(draft / CONFIG_FILE)], members)
        load_config(draft / CONFIG_FILE)
        draft.rename(folder / place.name)
        sync_folder(folder)
    finally:
        shutil.rmtree(draft, ignore_errors=True)
    added = _member(folder / place.name / CONFIG_FILE)
    _connect(members, [*members, added])
    return added


def grown_file(
    source: Path,
    planned: str,
    target: Path,
    data_dir: Path | None,
    followed: Sequence[HostedNamespace],
) -> str:
    """Return the file of a lone relay with the addresses, peers and certificates of a planned one.

    Args:
        source: The lone relay's file; those that it names beside itself are copied.
        planned: What `ClusterPlan.configuration` returns.
        target: The new relay's folder.
        data_dir: Replaces the planned one, for the relay that keeps its data.
        followed: The lone relay's topics that are not in its file; each gets a table.

    """
    title = planned.partition("\n")[0]
    document: Any = tomlkit.parse(f"{title}\n{read_text(source, FILE_BYTES_MAX)}")
    for section, keys in _NOT_SHARED.items():
        table = document.get(section, {})
        for key in [each for each in table if each in keys or each.startswith("tls_")]:
            del table[key]
    sections = tomlkit.parse(planned).unwrap()
    for key in "packs", "pack_format":  # the lone relay's readers may not know newer packs
        del sections["node"][key]
    for section, values in sections.items():
        if section not in {"store", "namespace"}:
            document.setdefault(section, tomlkit.table()).update(values)
    if data_dir is not None:
        document["node"]["data_dir"] = str(data_dir.absolute())
    _copy_named_files(document, source.parent, target)
    for each in followed:
        document.setdefault("namespace", tomlkit.aot()).append(_table_of(each, target))
    return tomlkit.dumps(document)


def _table_of(followed: HostedNamespace, target: Path) -> dict[str, str]:
    """Return the table of a followed topic, and write its policy into a relay's folder."""
    name, digits = followed.content_topic, followed.namespace_id.hex()
    table = {"content_topic": name} if name else {"id": digits}
    if followed.documents:
        table["policy_file"] = f"{digits}.policy"
        text = "".join(f"{each.encode().hex()}\n" for each in followed.documents)
        write_whole(target / table["policy_file"], text.encode())
    return table


def remove_member(gone: ClusterMember, others: Sequence[ClusterMember]) -> None:
    """Take a relay out of the others' files; its folder stays, without a file to start from.

    Raises:
        OSError: the folder cannot be written.

    """
    _connect(others, others, gone)
    gone.path.rename(gone.path.with_name(_REMOVED))  # last, so that the command can be repeated
    sync_folder(gone.path.parent)


def _has_tls(config: NodeConfig) -> bool:
    return bool(config.sync_limits.tls_certificate or config.gateway.tls_certificate)


def _place(
    folder: Path, members: Sequence[ClusterMember], host: str | None, port: int | None
) -> PlannedRelay:
    first = members[0].place
    if host is None and not first.is_local:
        raise UsageError("the relays are on several machines", hint="give the new one's --host")
    host = plan_relays([first.host, host or first.host], PORT_STEP)[1].host
    taken = [each.place.port for each in members if each.place.host == host]
    port = port or (max(taken) + PORT_STEP if taken else first.port)
    plan_relays([host], port)
    if any(abs(port - each) < 5 for each in taken):
        hint = "a relay uses three ports below it and one above"
        raise UsageError("another relay of this host uses these ports", where="--port", hint=hint)
    return PlannedRelay(f"relay-{_numbers(folder)[-1] + 1}", host, port)


def _own_document(
    model: ClusterMember, place: PlannedRelay, members: Sequence[ClusterMember], peer_id: str
) -> Any:
    """Return the file of ``model`` with what is a new relay's own."""
    text = read_text(model.path, FILE_BYTES_MAX)
    title = f"# {place.name}, peer id {peer_id}.\n"
    document: Any = tomlkit.parse(title + re.sub(r"\A# relay-.*peer id.*\n", "", text))
    for section, keys in _NOT_SHARED.items():
        for key in keys:
            document.get(section, {}).pop(key, None)
    data_dir = str(document.get("node", {}).get("data_dir", "data")).removesuffix(f"/{model.name}")
    shares_host = any(each.place.host == place.host for each in members)
    own = own_settings(place, data_dir, shares_host=shares_host)
    for section, values in own.items():
        table = document.setdefault(section, tomlkit.table())
        table.update(values)
        if "tls_certificate" in table:
            table.update(tls_certificate=CERTIFICATE_FILE, tls_key=CERTIFICATE_KEY_FILE)
    return document


def _copy_named_files(document: Any, source: Path, target: Path) -> None:
    """Copy the files that a configuration names beside itself, such as policies."""
    for text in _texts(document.unwrap()):
        path = Path(text)
        inside = len(text) < 256 and not path.is_absolute() and ".." not in path.parts
        if inside and fs.is_file(source / path) and not fs.exists(target / path):
            make_folder((target / path).parent)
            shutil.copy2(source / path, target / path)


def _texts(value: object) -> Iterator[str]:
    if isinstance(value, str):
        yield value
    elif isinstance(value, Mapping | list):
        for each in value.values() if isinstance(value, Mapping) else value:
            yield from _texts(each)


def _connect(
    edited: Sequence[ClusterMember],
    peers: Sequence[ClusterMember],
    gone: ClusterMember | None = None,
) -> None:
    """Make each of ``edited`` name all other ``peers``, and not ``gone``; other entries stay."""
    for member in edited:
        text = read_text(member.path, FILE_BYTES_MAX)
        document: Any = tomlkit.parse(text)
        gossip, sync = (_peers_of(document, section) for section in ("gossip", "sync"))
        named = {str(each).rpartition("/")[2]: each for each in gossip}
        for peer in peers:
            if peer.peer_id != member.peer_id and peer.peer_id not in named:
                gossip.append(peer.gossip)
                sync.extend([] if peer.sync in sync else [peer.sync])
        if gone is not None and gone.peer_id in named:
            gossip.remove(named[gone.peer_id])
        if gone is not None and gone.sync in sync:
            sync.remove(gone.sync)
        if (changed := tomlkit.dumps(document)) != text:
            write_whole(member.path, changed.encode())


def _peers_of(document: Any, section: str) -> Any:
    table = document.setdefault(section, tomlkit.table())
    if "peers" not in table:
        table["peers"] = tomlkit.array()
    return table["peers"]
