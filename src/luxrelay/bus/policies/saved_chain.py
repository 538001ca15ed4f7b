"""The two files in which a data folder or an archive keeps a namespace's `PolicyChain`.

``ID.json`` has the versions, once one has been received. ``ID.more.json`` has the operator's
documents, the rivals and the closures.
"""

import json
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Final

from luxrelay.base.os.formats import check_version
from luxrelay.base.parsing.text import parse_json
from luxrelay.base.parsing.wire import from_hex
from luxrelay.bus.policies.policy_chain import (
    CHAIN_BYTES_MAX,
    Closing,
    Document,
    PolicyChain,
    Version,
    decode_closing,
    started,
)
from luxrelay.bus.policies.registry import PolicyRecord
from luxrelay.errors import LuxRelayError, PolicyError

CHAINS_FOLDER: Final = "policies"
FILE_BYTES_MAX: Final = 10 * CHAIN_BYTES_MAX
"""Versions, rivals and closures, in hex."""
SUFFIXES: Final = (".json", ".more.json")
_FORMAT: Final = 1


@dataclass(frozen=True)
class SavedChain:
    """The contents of one namespace's policy files."""

    versions: tuple[Version, ...] = ()
    configured: tuple[Version, ...] = ()
    """Kept because messages may name them after the operator has replaced them."""
    rivals: tuple[Version, ...] = ()
    closures: tuple[Closing, ...] = ()

    def read(
        self, suffix: str, data: bytes, where: object, error: Callable[..., LuxRelayError]
    ) -> SavedChain:
        """Return it with the contents of one file; raises ``error`` if that is unusable."""
        try:
            value = parse_json(data)
            name = "the file of received policies"
            check_version(value["version"], supported=_FORMAT, name=name, where=where, error=error)
            if suffix == SUFFIXES[0]:
                if versions := _versions(value["documents"]):
                    return replace(self, versions=versions)
            else:
                closures = tuple(decode_closing(from_hex(x)) for x in value["closures"])
                if all(each.verify() for each in closures):
                    configured, rivals = _versions(value["configured"]), _versions(value["rivals"])
                    return SavedChain(self.versions, configured, rivals, closures)
        except ValueError, TypeError, KeyError, PolicyError:
            pass
        # Going on without the file would admit writers that the owner has removed.
        raise error(
            "the file of received policies is damaged",
            where=str(where),
            hint="restore it, or delete it to fetch the versions from other relays again",
        )

    def restored(
        self, given: Sequence[PolicyRecord], now_ms: int, refused: Callable[[PolicyError], None]
    ) -> PolicyChain:
        """Return the chain that begins with an operator's documents and has what follows them."""
        chain = PolicyChain.trusting(given)
        try:
            chain = chain.merged(self.versions)
        except PolicyError as error:
            refused(error)
        earlier = started((*self.configured, *self.versions), now_ms)
        return chain.with_others((*earlier, *self.rivals, *self.closures), vouched=True)

    def holding(self, chain: PolicyChain) -> SavedChain:
        """Return what the files are to hold for a chain."""
        versions = chain.versions if len(chain.versions) > chain.given else self.versions
        return SavedChain(versions, chain.versions[: chain.given], chain.rivals, chain.closures)

    def files(self, before: SavedChain) -> Iterator[tuple[str, str]]:
        """Yield suffix and text of each file that differs, in the order in which to write them."""
        # A version that has lost is saved as a rival before the other file forgets it.
        if replace(self, versions=()) != replace(before, versions=()):
            lists = {"configured": self.configured, "rivals": self.rivals}
            yield SUFFIXES[1], _text(**lists, closures=self.closures)
        if self.versions != before.versions:
            yield SUFFIXES[0], _text(documents=self.versions)


def _versions(texts: Iterable[str]) -> tuple[Version, ...]:
    versions = tuple(Version.decode(from_hex(each)) for each in texts)
    if not all(each.document.verify() for each in versions):
        raise PolicyError("the signature does not verify", where="saved policy")
    return versions


def _text(**lists: Sequence[Document]) -> str:
    shown = {name: [each.encode().hex() for each in found] for name, found in lists.items()}
    return json.dumps({"version": _FORMAT, **shown}, indent=0) + "\n"
