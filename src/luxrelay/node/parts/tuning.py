"""Apply a file's overrides to the router's parameters, and read its table of peer locations."""

import errno
from collections.abc import Iterable, Sequence
from dataclasses import fields, is_dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from luxrelay.base.location import PeerLocation, PlaceTable
from luxrelay.base.parsing.textfile import read_text
from luxrelay.errors import ConfigError, GossipArgumentError
from luxrelay.gossip import GossipParams, ScoreParams

if TYPE_CHECKING:
    from _typeshed import DataclassInstance

PLACES_MAX: Final = 1_000_000
"""Most networks in a file of peer locations."""
PLACES_BYTES_MAX: Final = 64 * 1024 * 1024
"""Largest file of peer locations that is read."""
_ELSEWHERE: Final = frozenset(
    {
        "heartbeat_interval_s",
        "peers_max",
        "pending_max",
        "peer_exchange",
        "exempt_loopback",
        "light",
    }
)
"""Numbers of the router that have keys of their own."""


def tuned_mesh(base: GossipParams, changes: Sequence[str]) -> GossipParams:
    """Return the router's parameters with the file's overrides.

    Raises:
        GossipArgumentError: a change names nothing that may be changed, or the set does not fit.

    """
    return _tuned(base, changes, "mesh", without=_ELSEWHERE)


def tuned_scores(changes: Sequence[str]) -> ScoreParams:
    """Return the scoring parameters with the file's overrides.

    Raises:
        GossipArgumentError: a change names nothing that may be changed, or the set does not fit.

    """
    return _tuned(ScoreParams(), changes, "scores", without=frozenset())


def _tuned[P: DataclassInstance](
    base: P, changes: Sequence[str], where: str, *, without: frozenset[str]
) -> P:
    """Return ``base`` with every change at once, because single ones may not fit."""
    values: dict[str, Any] = {}
    inner: dict[str, list[str]] = {}
    for change in changes:
        name, _, text = change.partition("=")
        group, dot, rest = name.partition(".")
        now = getattr(base, group, None) if _is_field(base, group) else None
        if dot and is_dataclass(now):
            inner.setdefault(group, []).append(f"{rest}={text}")
        elif not dot and name not in without and isinstance(now, int | float):
            values[name] = _value(now, change, text, where)
        else:
            names = ", ".join(each.name for each in fields(base) if each.name not in without)
            what = f"{name!r} is no number that can be changed; there are {names}"
            raise GossipArgumentError(what, where=where)
    for group, parts in inner.items():
        values[group] = _tuned(getattr(base, group), parts, where, without=frozenset())
    return replace(base, **values)


def _is_field(base: DataclassInstance, name: str) -> bool:
    return any(field.name == name for field in fields(base))


def _value(now: object, change: str, text: str, where: str) -> float | bool:
    """Return a value of the kind that is there now."""
    found: float | bool | None
    if isinstance(now, bool):
        found = {"true": True, "false": False}.get(text)
    else:
        try:
            found = int(text) if isinstance(now, int) else float(text)
        except ValueError:
            found = None
    if found is None:
        kind = type(now).__name__
        raise GossipArgumentError(f"{change!r} does not end in a value of kind {kind}", where=where)
    return found


def read_places(path: Path) -> PlaceTable:
    """Read a file of peer locations: a network, its autonomous system and its region.

    One network a line, the three separated by commas; ``0`` and nothing stand for what is not
    known, and ``#`` begins a comment. Most IP databases can export this form.

    Raises:
        ConfigError: the file cannot be read, or a line of it; says which.

    """
    try:
        text = read_text(path, PLACES_BYTES_MAX)
    except OSError as error:
        if error.errno == errno.EFBIG:
            raise ConfigError(
                f"a file of more than {PLACES_BYTES_MAX:,} bytes", where=str(path)
            ) from error
        raise ConfigError(
            f"the peer locations cannot be read: {error.strerror}", where=str(path)
        ) from error
    lines = ((n, line.partition("#")[0].strip()) for n, line in enumerate(text.splitlines(), 1))
    return _table(((number, line) for number, line in lines if line), path)


def _table(lines: Iterable[tuple[int, str]], path: Path) -> PlaceTable:
    entries: list[tuple[str, PeerLocation]] = []
    for number, line in lines:
        network, asn, region = (part.strip() for part in (line + ",,").split(",")[:3])
        digits = asn.upper().removeprefix("AS") or "0"
        if not digits.isdecimal() or len(entries) >= PLACES_MAX:
            raise ConfigError(
                f"{line[:80]!r} is not a location",
                where=f"{path}:{number}",
                hint="write 192.0.2.0/24,64500,EU",
            )
        entries.append((network, PeerLocation(asn=int(digits), region=region)))
    try:
        return PlaceTable(entries)
    except GossipArgumentError as error:
        raise ConfigError(error.what, where=str(path), hint="write 192.0.2.0/24,64500,EU") from None
