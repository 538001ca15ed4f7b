"""`Roster`: the members of a consortium, their relays and the shared topics, signed by a steward.

The signature covers a canonical form of the content, so the file may be indented or saved again.

Source: docs/development/peer-formats.md.
"""

import hashlib
import json
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import chain, repeat
from pathlib import Path
from typing import Any, Final, NamedTuple

from luxrelay.base.os.formats import check_version
from luxrelay.base.parsing.text import clean, parse_json
from luxrelay.base.parsing.textfile import read_text
from luxrelay.base.parsing.wire import from_hex
from luxrelay.bus import SigningKey, sender_address
from luxrelay.bus.crypto.vouching import vouch, vouches, who_vouches
from luxrelay.bus.topics.patterns import TopicPattern
from luxrelay.errors import BusArgumentError, ConfigError
from luxrelay.node.cluster.consortium.extension import PREFIX, RosterExtension
from luxrelay.node.net.names import ANY_HOST, PEER_ADDRESS

FORMAT: Final = 1
SUFFIX: Final = ".roster"
BYTES_MAX: Final = 256 * 1024
ADDRESSES_MAX: Final = 128
SHARED_MAX: Final = 64
_VERSION_MAX: Final = 2**32
_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")
_TAG: Final = b"lux.relay.roster.v1\x00"
_FIELDS: Final = {"format", "consortium", "version", "share", "members", "signature"}
_FRESH_COPY: Final = "get a new copy from the steward; only `luxrelay consortium` can change it"


class RosterGrant(NamedTuple):
    """A member, one relay of a member, or a shared pattern."""

    member: str = ""
    peer: str = ""
    pattern: str = ""


def grants_of(share: Iterable[str], members: Mapping[str, Sequence[str]]) -> list[RosterGrant]:
    """Return all that a version admits, sorted."""
    relays = (RosterGrant(name, peer_of(x)) for name, each in members.items() for x in each)
    return sorted({*map(RosterGrant, members), *relays, *(RosterGrant(pattern=x) for x in share)})


@dataclass(frozen=True)
class Roster:
    """One version. `signed` and `decode` return only valid ones."""

    name: str
    version: int
    listed: tuple[str, ...]
    """The field ``share``: the patterns that overlap no limit, and the extension."""
    members: Mapping[str, tuple[str, ...]]
    """The addresses of each member's relays, with their peer ids."""
    proof: bytes
    """The steward's key and its signature."""

    @classmethod
    def signed(
        cls,
        key: SigningKey,
        name: str,
        version: int,
        share: Sequence[str],
        members: Mapping[str, Sequence[str]],
    ) -> Roster:
        """Return a new version.

        Raises:
            ConfigError: a name, an address or a pattern is not valid, or there are too many.

        """
        content = _content(name, version, share, members)
        _check(content)
        roster = cls._of(content, vouch(key, _TAG, _canonical(content)))
        if 2 * len(roster.encoded) > BYTES_MAX:  # it must still fit when it is saved as UTF-16
            raise ConfigError("the roster is too large", hint="share fewer or shorter names")
        return roster

    @classmethod
    def decode(cls, data: bytes | str, where: str) -> Roster:
        """Return the roster in a file's text or a frame, whoever its steward is.

        Raises:
            ConfigError: it is no roster, is of a newer format, or was changed after signing.

        """
        try:
            content = parse_json(data)
            check_version(
                content["format"],
                supported=FORMAT,
                name="the roster",
                where=where,
                error=ConfigError,
            )
            proof = from_hex(content.pop("signature"))
        except ConfigError:  # a `ValueError` too
            raise
        except (ValueError, LookupError, TypeError, AttributeError) as error:
            why = error if isinstance(error, ValueError) else "it lacks a format or a signature"
            what = f"this is no roster, or a damaged one: {clean(why, 160)}"
            raise ConfigError(what, where=where, hint=_FRESH_COPY) from None
        if not vouches(proof, _TAG, _canonical(content), {who_vouches(proof)}):
            what = "the roster was changed after it was signed"
            raise ConfigError(what, where=where, hint=_FRESH_COPY)
        try:
            _check(content)
        except ConfigError as error:
            raise ConfigError(error.what, where=where, hint=_FRESH_COPY) from None
        return cls._of(content, proof)

    @classmethod
    def _of(cls, content: dict[str, Any], proof: bytes) -> Roster:
        members = {name: tuple(each) for name, each in sorted(content["members"].items())}
        return cls(
            content["consortium"], content["version"], tuple(content["share"]), members, proof
        )

    @cached_property
    def encoded(self) -> bytes:
        """The file, which is also the frame."""
        content = _content(self.name, self.version, self.listed, self.members)
        document = content | {"signature": self.proof.hex()}
        return json.dumps(document, indent=1, ensure_ascii=False).encode() + b"\n"

    @cached_property
    def extension(self) -> RosterExtension:
        """Its limits and its history."""
        return RosterExtension.of(self.listed, self.version)

    @cached_property
    def share(self) -> tuple[str, ...]:
        """The topics and patterns that members may share."""
        return *(x for x in self.listed if not x.startswith(PREFIX)), *self.extension.share

    @property
    def steward(self) -> bytes:
        """The public key field that has signed it."""
        return who_vouches(self.proof)

    @property
    def steward_address(self) -> str:
        """That key as `luxrelay keys show` prints its address."""
        return "0x" + sender_address(self.steward).hex()

    @cached_property
    def relays(self) -> Mapping[str, str]:
        """The member's name by peer id."""
        return {peer_of(x): name for name, addresses in self.members.items() for x in addresses}

    @cached_property
    def added(self) -> Mapping[RosterGrant, int]:
        """The stamp of the version that has added each grant; a later one if that is not known."""
        stamps = chain(self.extension.added, repeat(self.extension.stamps[-1]))
        return dict(zip(grants_of(self.share, self.members), stamps, strict=False))

    @cached_property
    def rank(self) -> tuple[int, int, bytes]:
        """The order of versions whose history does not decide it.

        A steward with two copies of the file may sign a number twice. All relays must then choose
        alike, and the one with fewer relays wins so that an addition does not undo a removal.
        """
        content = _canonical(_content(self.name, self.version, self.listed, self.members))
        return self.version, -len(self.relays), hashlib.sha3_256(content).digest()

    def is_version_of(self, other: Roster) -> bool:
        """Return whether both are of one consortium and one steward."""
        return (self.name, self.steward) == (other.name, other.steward)

    def supersedes(self, other: Roster) -> bool:
        """Return whether it is a later version that was signed with the other's changes."""
        return self.version > other.version and self.extension.follows(other.extension.stamps[-1])


def uncovered(patterns: Iterable[str], others: Iterable[str]) -> list[str]:
    """Return those of some names and patterns that none of the others covers whole."""
    parsed = list(map(TopicPattern.parse, others))
    return [x for x in patterns if not any(y.covers(TopicPattern.parse(x)) for y in parsed)]


def overlapping(patterns: Iterable[str], others: Iterable[str]) -> list[str]:
    """Return those of some names and patterns that have a topic in common with another."""
    parsed = [TopicPattern.parse(each) for each in others if not each.startswith(PREFIX)]
    return [x for x in patterns if any(map(TopicPattern.parse(x).overlaps, parsed))]


def peer_of(address: str) -> str:
    """Return the peer id at the end of an address."""
    return address.rpartition("/")[2]


def read_roster(path: Path, hint: str) -> Roster:
    """Return the roster of a file; ``hint`` says what to do if it cannot be read.

    Raises:
        ConfigError: see `Roster.decode`; or the file cannot be read.

    """
    try:
        text = read_text(path, BYTES_MAX)
    except OSError as error:
        what = f"cannot read the roster: {error.strerror}"
        raise ConfigError(what, where=str(path), hint=hint) from error
    return Roster.decode(text, str(path))


def _content(
    name: str, version: int, share: Sequence[str], members: Mapping[str, Sequence[str]]
) -> dict[str, Any]:
    return {
        "format": FORMAT,
        "consortium": name,
        "version": version,
        "share": list(share),
        "members": {member: list(members[member]) for member in sorted(members)},
    }


def _canonical(content: dict[str, Any]) -> bytes:
    return json.dumps(content, sort_keys=True, separators=(",", ":")).encode()


def _check(content: dict[str, Any]) -> None:
    """Refuse what no command writes: a signature shows who wrote it, not that it is valid."""
    if content.keys() != _FIELDS - {"signature"}:
        raise ConfigError("the roster has other fields than its format")
    version, share, members = content["version"], content["share"], content["members"]
    if type(version) is not int or not 0 < version < _VERSION_MAX:
        raise ConfigError("the roster's version is out of range")
    _check_count(share)
    _check_syntax(share)
    try:
        extension = RosterExtension.of(share, version)
    except ValueError, LookupError:
        raise ConfigError("the roster's limits or its history cannot be read") from None
    _check_syntax([*extension.share, *extension.limits])
    if not isinstance(members, dict) or not all(
        each and isinstance(each, list) for each in members.values()
    ):
        raise ConfigError("a member has no relays")
    _check_names(content["consortium"], list(members))
    _check_addresses(members)


def check_patterns(share: list[str], limited: Iterable[str] = ()) -> None:
    """Raise `ConfigError` unless a steward can share and limit these patterns."""
    _check_count(share)
    _check_syntax(patterns := [*share, *limited])
    if any(each.startswith(PREFIX) for each in patterns):
        raise ConfigError(f"names that begin with {PREFIX} are reserved", hint="choose another")


def _check_count(share: object) -> None:
    if not isinstance(share, list) or not 0 < len(share) <= SHARED_MAX:
        what = f"a roster shares 1 to {SHARED_MAX} topics and patterns"
        raise ConfigError(what, hint="one pattern, such as '/freight/**', stands for many topics")


def _check_syntax(patterns: Iterable[object]) -> None:
    try:
        for each in patterns:
            TopicPattern.parse(each)
    except BusArgumentError as error:
        raise ConfigError(error.what, hint=error.hint) from None


def _check_names(consortium: object, members: list[str]) -> None:
    for name in (consortium, *members):
        if not isinstance(name, str) or not _NAME.fullmatch(name):
            hint = "give up to 64 of A-Z a-z 0-9 . _ -, and begin with a letter or a digit"
            raise ConfigError(f"{clean(name, 80)!r} is not a valid name", hint=hint)
    if len({name.lower() for name in members}) < len(members):
        what = "two members' names differ only in case"
        raise ConfigError(what, hint="write the name as the roster has it")


def _check_addresses(members: dict[str, list[Any]]) -> None:
    if sum(map(len, members.values())) > ADDRESSES_MAX:
        what = f"a roster has at most {ADDRESSES_MAX} addresses"
        raise ConfigError(what, hint="list fewer relays of each member")
    owners: dict[str, str] = {}
    for name, addresses in members.items():
        for address in addresses:
            expected = PEER_ADDRESS(address)
            if expected or not address.isascii():
                raise ConfigError(
                    f"{clean(address, 160)!r} is not {expected or 'ASCII'}",
                    hint="the member prints it with `luxrelay node id --config FILE --address`",
                )
            if address.split("/")[2] in ANY_HOST:
                hint = "give the address at which the other members reach the relay"
                raise ConfigError(f"nobody can dial {address}", hint=hint)
            if (owner := owners.setdefault(peer_of(address), name)) != name:
                what = f"the relay {peer_of(address)} would belong to both {owner} and {name}"
                raise ConfigError(what, hint="remove it from one of them first")
