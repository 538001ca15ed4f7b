"""Signs changes, gives them to a relay, and reports how far they have come."""

import argparse
import getpass
import socket
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from itertools import batched, zip_longest
from pathlib import Path
from typing import Any, Final, NamedTuple
from urllib.parse import urlencode

from luxrelay.base.os import fs
from luxrelay.bus import SigningKey
from luxrelay.bus.changes.change import (
    AUTHOR_CHARS_MAX,
    CARRIED,
    CUT_OFFS,
    DELETED,
    OPERATOR_KEY_FILE,
    ORIGIN,
    REQUEST_CHANGES_MAX,
    REQUEST_SUBJECT,
    SHORTENED,
    TOPIC_SETTINGS,
    Change,
    ChangeSubject,
    Origin,
    SubjectKind,
)
from luxrelay.bus.changes.cut_offs import names_of
from luxrelay.bus.model.groups import DEAD_LETTERS
from luxrelay.cli.options.arguments import local_path, whole_number
from luxrelay.cli.options.cluster_calls import KEY_FOLDERS, call_cluster
from luxrelay.cli.options.gateway import chosen_relays, context_key
from luxrelay.cli.options.passphrase import add_passphrase_file, open_key
from luxrelay.cli.process.deadline import Deadline
from luxrelay.cli.process.output import printable
from luxrelay.client.http import RelayClient
from luxrelay.errors import ClientRemoteError, LuxRelayError, UsageError
from luxrelay.keyfile import decode_pem

_KEY_BYTES_MAX: Final = 65_536
_ASK_AGAIN_S: Final = 0.2
_SHOWN_MAX: Final = 10
_AWAY_S: Final = 3.0
"""How long a confirmed change waits for a relay that is not connected."""


def add_signing_key(parser: argparse.ArgumentParser) -> None:
    """Add the options that name the operator's signing key."""
    parser.add_argument(
        "--key",
        type=local_path,
        metavar="FILE",
        help=f"the operator's key or the erase key, or - for standard input (default: "
        f"{OPERATOR_KEY_FILE}, here or in ./cluster)",
    )
    add_passphrase_file(parser)


def add_signing(parser: argparse.ArgumentParser, *, may_delete: bool = True) -> None:
    """Add the options of a command that makes changes."""
    add_signing_key(parser)
    parser.add_argument(
        "--wait-s",
        type=whole_number(0, 86_400),
        default=15,
        metavar="N",
        help="seconds to wait for the relays; it exits with 1 unless two have the change "
        "(default %(default)s)",
    )
    if may_delete:
        parser.add_argument("--yes", action="store_true", help="do not ask for confirmation")
    else:
        parser.set_defaults(yes=False)


class Standing(NamedTuple):
    """How far some changes have come at one relay."""

    id: str
    name: str
    state: str
    """``in force``, ``waits`` or ``lacks``."""
    why: str

    def __str__(self) -> str:
        return f"{self.name} ({self.id})" if self.name else self.id


class Outcome(NamedTuple):
    """Says how a change stands at each relay."""

    relays: Sequence[Standing]

    @property
    def is_confirmed(self) -> bool:
        """Whether the changes survive the loss of any one relay, or there is only one."""
        return sum(each.state != "lacks" for each in self.relays) >= min(2, len(self.relays))

    def to_json(self) -> dict[str, Any]:
        """Return it for ``--json``."""
        return {"confirmed": self.is_confirmed, "relays": [x._asdict() for x in self.relays]}

    def summary(self) -> str:
        """Return where they are in force, in a few words."""
        count = sum(each.state == "in force" for each in self.relays)
        return f"in force at {count} of {len(self.relays)} relays"

    def report(self) -> int:
        """Name the relays that lack them, and return the exit code."""
        lines = [
            f"{each} does not have the change yet{f': {each.why}' if each.why else ''}"
            for each in self.relays
            if each.state == "lacks"
        ]
        if any(each.state == "waits" for each in self.relays):
            lines += ["it would delete messages, so it acts only once all relays have it"]
        if not self.is_confirmed:
            lines += ["only one relay has the change so far, so it would be lost with that disk"]
        sys.stderr.writelines(f"luxrelay: {printable(line)}\n" for line in lines)
        return 0 if self.is_confirmed else 1


class ClusterSession:
    """One command's calls to the relays of a cluster."""

    def __init__(self, client: RelayClient, arguments: argparse.Namespace) -> None:
        self._client = client
        self._arguments = arguments
        self._cluster: Mapping[str, Any] = {}
        self._key: SigningKey | None = None

    def describe(self, name: str | None) -> list[dict[str, Any]]:
        """Return one topic or pattern, with an empty name none, and with None all."""
        query = "" if name is None else f"?{urlencode({'name': name})}"
        self._cluster = call_cluster(self._client, f"/v1/cluster/topics{query}", dict)
        return list(self._cluster["topics"])

    def change(
        self, subject: ChangeSubject, values: Mapping[str, Any], latest: Sequence[str] = ()
    ) -> Change:
        """Return an unsigned change that replaces the ``latest`` of a description."""
        if not self._cluster:
            self.describe("")
        return Change(
            subject=subject,
            values=values,
            replaces=tuple(map(bytes.fromhex, latest)),
            author=_author(),
            time_ms=time.time_ns() // 1_000_000,
            network=self._cluster["network"],
        )

    def change_of(self, topic: Mapping[str, Any], values: Mapping[str, Any]) -> Change:
        """Return an unsigned change of a described topic or pattern."""
        if not self._cluster:
            self.describe("")
        kept: dict[str, Any] = {}
        deleted_ms = int(topic["deletedMs"])
        if values[CARRIED] and not (topic["carriedBy"] == "cluster" or topic["set"].get(CARRIED)):
            # A deletion leaves the settings in its subject, since it may be withdrawn.
            kept = dict.fromkeys(TOPIC_SETTINGS if deleted_ms else ())
            kept[ORIGIN] = Origin.PATTERN if is_of_a_pattern(topic) else Origin.OWN
        if not values[CARRIED] and DELETED not in values:
            # A sender's clock may be ahead, and its stored messages must go too.
            deleted_ms = max(deleted_ms + 1, int(self._cluster["timeMs"]), topic.get("newestMs", 0))
        if deleted_ms:
            kept[DELETED] = deleted_ms
        if "cutOffs" in topic:  # a relay of 0.9.0 would not say which to repeat
            kept[CUT_OFFS] = topic["cutOffs"]
        subject = ChangeSubject(SubjectKind(topic["kind"]), topic["name"])
        return self.change(subject, {**kept, **values}, topic["latest"])

    def is_erase_key(self, digits: str) -> bool:
        """Return whether the relay that has answered last lists a key in node.erase_keys."""
        return digits in self._cluster["eraseKeys"]

    def key(self) -> SigningKey:
        """Return the key that signs; raises `UsageError` if the relay does not list it."""
        if self._key is None:
            self._key = _chosen_key(self._arguments)
        if not self._cluster:
            self.describe("")
        digits = self._key.public_field.hex()
        if digits not in {*self._cluster["operatorKeys"], *self._cluster["eraseKeys"]}:
            raise UsageError(
                f"{self._cluster['relay']} does not list the signing key",
                where="--key",
                hint=f'add "{digits}" to node.operator_keys, and restart each relay',
            )
        return self._key

    def ask_about_tokens(self, values: Mapping[str, Any]) -> dict[str, Any]:
        """Sign a request to list or revoke tokens, and return the relay's answer."""
        key = self.key()
        self.describe("")  # a request is dated by the relay's clock
        request = replace(self.change(REQUEST_SUBJECT, values), time_ms=self._cluster["timeMs"])
        body = {"request": request.signed(key).line}
        return call_cluster(self._client, "/v1/cluster/tokens", dict, body)

    def make(self, changes: Sequence[Change]) -> Outcome:
        """Show what changes would delete, ask, sign them, and wait for the relays."""
        key = self.key()
        previews = [self._preview(part) for part in _parts(changes)]
        if reductions := [each for preview in previews for each in preview["reductions"]]:
            self._confirm(reductions, key)
        cut_offs = [each for preview in previews for each in preview.get("cutOffs", ())]
        signed = [
            _completed(each, own, deletes=bool(reductions)).signed(key)
            for each, own in zip_longest(changes, cut_offs)
        ]
        return self._follow([{"changes": [x.line for x in part]} for part in _parts(signed)])

    def await_earlier(self, ids: Sequence[str]) -> Outcome:
        """Wait as `make` does, for changes that a relay has already."""
        self.key()
        parts = batched(ids, REQUEST_CHANGES_MAX, strict=False)
        return self._follow([{"changes": [], "ids": each} for each in parts])

    def _follow(self, parts: Sequence[object]) -> Outcome:
        outcomes = [self._submit(part) for part in parts]
        deadline, began = Deadline(self._arguments.wait_s), time.monotonic()
        while not _is_final(outcome := _least(outcomes), time.monotonic() - began):
            if not deadline.pause(_ASK_AGAIN_S):
                break
            with suppress(LuxRelayError):  # they are saved, and the last answer says where
                outcomes = [self._submit(part) for part in parts]
        return outcome

    def twins_of(self, change: Change) -> list[str]:
        """Return the ids of the relay's changes that have made the same token."""
        return list(self._preview([change]).get("twins", ()))

    def _preview(self, changes: Sequence[Change]) -> dict[str, Any]:
        body = {"changes": [each.line for each in changes], "preview": True}
        return call_cluster(self._client, "/v1/cluster/changes", dict, body)

    def _submit(self, body: object) -> Outcome:
        def read(answer: Any) -> Outcome:
            rows = ([str(x[name]) for name in Standing._fields] for x in answer["relays"])
            return Outcome([Standing(*row) for row in rows])

        return call_cluster(self._client, "/v1/cluster/changes", read, body)

    def _confirm(self, reductions: Sequence[Mapping[str, Any]], key: SigningKey) -> None:
        for each in reductions[:_SHOWN_MAX]:
            about = "" if each["isExact"] else "about "
            line = f"{each['topic']}: {each['how']}; {about}{each['atOnce']:,} of its "
            print(printable(f"{line}{each['messages']:,} messages go at once"), file=sys.stderr)
        if rest := reductions[_SHOWN_MAX:]:
            at_once = sum(each["atOnce"] for each in rest)
            print(f"and about {at_once:,} of {len(rest):,} more topics", file=sys.stderr)
        if any(each["mayBeMore"] for each in reductions):
            words = "this relay is refilling or cut off, so the others may have more messages"
            print(f"luxrelay: {words}", file=sys.stderr)
        if not self.is_erase_key(key.public_field.hex()):
            raise UsageError(
                "the change would delete messages, so it needs the erase key",
                where="--key",
                hint="give erase.key, or another of node.erase_keys; nothing has changed",
            )
        self.ask("Deleted messages cannot be restored. Go on?")

    def ask(self, question: str) -> None:
        """Raise `UsageError` unless the operator agrees."""
        if self._arguments.yes:
            return
        if sys.stdin.isatty():
            print(f"{question} [y/N] ", end="", file=sys.stderr, flush=True)
            if sys.stdin.readline().strip().lower() in {"y", "yes"}:
                return
        raise UsageError("nothing has changed", hint="confirm with --yes")


@contextmanager
def cluster_session(arguments: argparse.Namespace) -> Iterator[ClusterSession]:
    """Connect to the relays that the options name."""
    with chosen_relays(arguments).client() as client, well_formed(arguments.gateway):
        yield ClusterSession(client, arguments)


@contextmanager
def well_formed(relay: str) -> Iterator[None]:
    """Report an answer that lacks a field as the relay's fault."""
    try:
        yield
    except (LookupError, TypeError) as error:
        raise ClientRemoteError(f"unexpected response format: {error!r}", where=relay) from error


def is_of_a_pattern(topic: Mapping[str, Any]) -> bool:
    """Return whether only a pattern carries a described topic."""
    return bool(topic["carriedBy"].startswith("pattern"))


def _completed(change: Change, cut_offs: list[Any] | None, *, deletes: bool) -> Change:
    """Return a change with what the relay's preview has found."""
    values = dict(change.values)
    if "ttl_ms" in values:
        values.setdefault(SHORTENED, deletes)
    if cut_offs is not None:
        # The erase key may sign these, so the relay must not name any other topic.
        name = change.subject.name
        for each in cut_offs:
            topics = each["topics"]
            if not any(
                names_of(name).covers(names_of(x))
                for x in (topics, topics.removesuffix(DEAD_LETTERS))
            ):
                raise ClientRemoteError(f"the relay asks for a cut-off of {topics!r}", where=name)
        values[CUT_OFFS] = cut_offs
    return replace(change, values=values)


def _parts(changes: Sequence[Change]) -> list[Sequence[Change]]:
    return list(batched(changes, REQUEST_CHANGES_MAX, strict=False))


def _least(outcomes: Sequence[Outcome]) -> Outcome:
    """Return each relay's standing with the part that has come least far."""
    standings = (each for outcome in outcomes for each in outcome.relays)
    by_progress = sorted(standings, key=lambda x: (x.state == "lacks", x.state == "waits"))
    last = {each.id: each for each in by_progress}
    return Outcome([last[each.id] for each in outcomes[0].relays])


def _is_final(outcome: Outcome, waited_s: float) -> bool:
    """Return whether more waiting is unlikely to change it."""
    lacking = [each for each in outcome.relays if each.state == "lacks"]
    if not lacking:
        return all(each.state == "in force" for each in outcome.relays)
    return outcome.is_confirmed and all(each.why for each in lacking) and waited_s >= _AWAY_S


def has_key(arguments: argparse.Namespace) -> bool:
    """Return whether the options name a key, or one is found."""
    return _key_file(arguments) is not None


def _key_file(arguments: argparse.Namespace) -> Path | None:
    found = (
        each / OPERATOR_KEY_FILE for each in KEY_FOLDERS if fs.exists(each / OPERATOR_KEY_FILE)
    )
    return arguments.key or context_key(arguments) or next(found, None)


def _chosen_key(arguments: argparse.Namespace) -> SigningKey:
    if str(arguments.key) == "-":
        return decode_pem(sys.stdin.buffer.read(_KEY_BYTES_MAX), "standard input")
    if (path := _key_file(arguments)) is None:
        hint = (
            f"give {OPERATOR_KEY_FILE} of the cluster's folder, or erase.key if a release before "
        )
        raise UsageError("a change needs --key", hint=hint + "0.9.0 has written that folder")
    return open_key(path, arguments.passphrase_file)


def _author() -> str:
    try:
        user = getpass.getuser()
    except OSError:  # a container's user may have no name
        user = "unknown"
    return f"{user}@{socket.gethostname()}".encode(errors="replace").decode()[:AUTHOR_CHARS_MAX]
