"""`NodeFiles`: the hash trees that list retired signing keys' messages, a file per tree node."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import lru_cache
from itertools import islice
from pathlib import Path
from typing import Final

from luxrelay.base.os import fs
from luxrelay.base.os.files import make_folder, read_bounded, write_whole
from luxrelay.bus.proofs.id_list import NODE_BYTES_MAX, Nodes, children, height_of, node_hash
from luxrelay.errors import PolicyError
from luxrelay.sync.policy_exchange import ID_BYTES, NODES_MAX

FILES_MAX: Final = 1_000_000
"""This many files suffice for a billion messages."""
_SUFFIX: Final = ".ids"
_CACHED_MAX: Final = 64


class NodeFiles(Nodes):
    """Stores the hash trees that list retired signing keys' messages, a file per tree node.

    Any thread may read, and one at a time `add`. A hash may be cut to `ID_BYTES`.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        paths = fs.glob(folder, "[0-9a-f]" * 2 * ID_BYTES + _SUFFIX)
        self._held = {bytes.fromhex(each.stem) for each in paths}
        self._whole: set[bytes] = set()
        """The roots of the lists that lack no node."""
        self._read = lru_cache(_CACHED_MAX)(self._from_disk)

    def __len__(self) -> int:
        return len(self._held)

    def _path(self, name: bytes) -> Path:
        return self._folder / (name[:ID_BYTES].hex() + _SUFFIX)

    def _from_disk(self, name: bytes) -> bytes:
        node = read_bounded(self._path(name), NODE_BYTES_MAX)
        if not node_hash(node).startswith(name):
            raise OSError("the file is damaged")
        return node

    def get(self, name: bytes) -> bytes | None:
        """Return the tree node with a hash, or None; an unreadable one then counts as missing."""
        if name[:ID_BYTES] in self._held:
            with suppress(OSError):
                return self._read(name)
            self._held.discard(name[:ID_BYTES])
            self._whole.clear()
        return None

    def add(self, node: bytes) -> None:
        """Save a node durably; raises `OSError`, or `PolicyError` if there are too many."""
        if (name := node_hash(node)[:ID_BYTES]) in self._held:
            return
        if len(self._held) >= FILES_MAX:
            what = f"a relay keeps at most {FILES_MAX:,} nodes of such lists"
            raise PolicyError(what, where="list of messages")
        make_folder(self._folder)
        write_whole(self._path(name), node)
        self._held.add(name)

    def missing(self, roots: Sequence[bytes]) -> list[bytes]:
        """Return the hashes of the next few nodes to ask peers for."""
        found: list[bytes] = []
        for root in roots:
            if root not in self._whole:
                own = list(islice(self._missing_below(root), NODES_MAX))
                found += own
                if not own:
                    self._whole.add(root)
        return found[:NODES_MAX]

    def _missing_below(self, root: bytes) -> Iterator[bytes]:
        names = [root]
        while names:
            if (node := self.get(name := names.pop())) is None:
                yield name
            elif height_of(node) == 1:  # leaves are many, and need not be read
                yield from (x for x in children(node) if x[:ID_BYTES] not in self._held)
            else:
                names += children(node)
