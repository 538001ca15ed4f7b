"""The file in which a relay remembers, apart from its store, which peers it has had."""

import json
import logging
from collections.abc import Callable, Container, Iterable, Mapping
from pathlib import Path
from typing import Any, Final

from luxrelay.base.os.files import read_bounded, write_whole
from luxrelay.base.parsing.text import parse_json
from luxrelay.errors import AddressError
from luxrelay.gossip import PeerId
from luxrelay.node.core.log import field_log
from luxrelay.node.folder import PEERS_FILE
from luxrelay.node.net.addresses import parse_peer_address, peer_id_from_text, peer_text
from luxrelay.node.net.book import REMEMBERED_MAX, SavedPeer
from luxrelay.node.net.records import HOSTS_MAX

log = field_log(logging.getLogger("luxrelay.node._known_peers"))

PEERS_MAX: Final = 64
FORGET_S: Final = 3600.0
"""Running time after which an absent peer is no longer waited for at a start."""
_FILE_BYTES_MAX: Final = 64 * 1024
_HOUR_S: Final = 3600
"""An absence is saved in whole hours, so that the file is seldom written."""


class KnownPeers:
    """The gossip peers of earlier runs, and the store that the relay had with them.

    Args:
        folder: The data folder.
        store_id: Names the store that is open now.
        store_is_new: Whether this run has created it.
        admits: Whether a peer may connect; any other is neither waited for nor dialled.

    """

    def __init__(
        self,
        folder: Path,
        store_id: str,
        *,
        store_is_new: bool,
        admits: Callable[[bytes], bool] = lambda _: True,
    ) -> None:
        self._path = folder / PEERS_FILE
        self._store_id = store_id
        self.earlier: frozenset[str] = frozenset()
        """Peer ids, base58."""
        self.unknown = False
        """The relay may have had peers whose ids are lost."""
        self.addresses: Mapping[PeerId, SavedPeer] = {}
        """The peers to dial again."""
        self.light: frozenset[str] = frozenset()
        """The listed peers that were light nodes when last met; `update` saves it."""
        self.ran_without_marks = False
        """The file has no key ``marks``: the run that wrote it has kept no resolved time."""
        self._saved_store = store_id
        try:
            saved = parse_json(read_bounded(self._path, _FILE_BYTES_MAX))
            self.earlier = frozenset(x for x in map(str, saved["peers"]) if _is_admitted(x, admits))
            self._saved_store = str(saved.get("store", store_id))
            addresses = _addresses_in(saved.get("addresses"))
            self.addresses = {peer: each for peer, each in addresses.items() if admits(peer)}
            self.light = frozenset(map(str, saved.get("light", ())))
            self.ran_without_marks = "store" in saved and "marks" not in saved
        except FileNotFoundError:
            # A relay writes the file along with its identity. Without file and store, the identity
            # was put here by hand, as after the loss of a disk.
            self.unknown = store_is_new
        except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
            self.unknown = True
            log(logging.WARNING, "the file of peers is unreadable", error=str(error))
        self.names_another_store = self._saved_store != store_id
        self.store_replaced = bool(self.earlier) and self.names_another_store
        """The relay had peers, and another store."""
        self._seen_at = dict.fromkeys(sorted(self.earlier)[:PEERS_MAX], 0.0)
        self._written: bytes | None = None

    def remember_light(self, peers: frozenset[str]) -> None:
        """Note which of the configured peers are light nodes, for the next save."""
        self.light = peers

    def update(
        self,
        connected: Iterable[str],
        banned: Container[str],
        addresses: Mapping[PeerId, SavedPeer],
        uptime_s: float,
        *,
        caught_up: bool,
    ) -> None:
        """Save the peers when they have changed; may wait for the disk."""
        seen = {peer: at for peer, at in self._seen_at.items() if uptime_s - at < FORGET_S}
        for peer in connected:
            # Newcomers do not evict: identities cost nothing.
            if peer in seen or len(seen) < PEERS_MAX:
                seen[peer] = uptime_s
        # A relay of another network is connected until its hello; it must not delay a start.
        self._seen_at = seen = {peer: at for peer, at in seen.items() if peer not in banned}
        if caught_up or not seen:  # otherwise a second restart would hide the loss
            self._saved_store = self._store_id
        rows = sorted((peer_text(peer), _row(each)) for peer, each in addresses.items())
        saved = {
            "version": 1,
            "marks": True,
            "store": self._saved_store,
            "peers": sorted(seen),
            "light": sorted(self.light),
            "addresses": dict(rows),
        }
        data = json.dumps(saved).encode()
        if data != self._written:
            self._written = data
            try:
                write_whole(self._path, data)
            except OSError as error:
                log(logging.WARNING, "the file of peers cannot be written", error=str(error))


def _is_admitted(text: str, admits: Callable[[bytes], bool]) -> bool:
    try:
        return admits(peer_id_from_text(text))
    except AddressError:
        return admits(b"")  # as for any peer that is not listed


def _row(peer: SavedPeer) -> dict[str, object]:
    return {
        "at": [each.partition("/p2p/")[0] for each in peer.addresses[:HOSTS_MAX]],
        "host": peer.host,
        "dialled": peer.dialled,
        "absent_h": int(peer.absent_s // _HOUR_S),
    }


def _addresses_in(rows: Any) -> dict[PeerId, SavedPeer]:
    """Return the usable rows; a damaged one costs only that peer."""
    found = {}
    for name, row in list(rows.items())[:REMEMBERED_MAX] if isinstance(rows, dict) else ():
        try:
            at = tuple(parse_peer_address(f"{x}/p2p/{name}")[0].text for x in row["at"][:HOSTS_MAX])
            absent_s = float(max(0, int(row["absent_h"])) * _HOUR_S)
            peer = SavedPeer(at, str(row["host"]), row["dialled"] is True, absent_s)
            found[peer_id_from_text(name)] = peer
        except (AddressError, ValueError, KeyError, TypeError, OverflowError) as error:
            log(logging.WARNING, "a row of the file of peers is ignored", error=str(error))
    return found
