"""Asks the relays for their resolved times, before which no honest message can still arrive.

A time is a relay's word about its own store. So it is taken before that relay's heads, and the
earliest one counts: a relay that lies can then delay a read, but cannot end it early. Relays may
carry different topics, so each topic or pattern needs a time from at least one of them.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from functools import partial
from typing import NamedTuple

from luxrelay._model.resolution import PossibleLoss, Resolution
from luxrelay.archive._times import period_text
from luxrelay.archive.rows.schema import MAX_I64
from luxrelay.archive.source._asking import Faults, ask_each, no_relay_answers
from luxrelay.archive.source.options import SourceOptions
from luxrelay.bus import topic_namespace
from luxrelay.bus._patterns import is_name, looks_like_pattern
from luxrelay.errors import SyncRemoteError, SyncUnreachableError
from luxrelay.sync.rpc.client import RelaySyncClient
from luxrelay.sync.rpc.faults import is_denied


class Answers(NamedTuple):
    """What the relays say of a period."""

    said: Mapping[str, Mapping[str, Resolution]]
    """By topic or pattern, and by relay."""
    faults: Faults

    def among(self, relays: Collection[str]) -> Answers:
        """Return the answers of some relays."""
        said = {x: {y: z for y, z in each.items() if y in relays} for x, each in self.said.items()}
        return Answers(said, self.faults)

    @property
    def resolved_ms(self) -> int:
        """The earliest time that is stated; 0 if none is."""
        return min((min(x.resolved_ms or 0, MAX_I64) for x in self._timed()), default=0)

    @property
    def losses(self) -> list[PossibleLoss]:
        """Those that any relay reports."""
        return [*dict.fromkeys(loss for each in self._timed() for loss in each.losses)]

    def unknown(self) -> SyncUnreachableError | None:
        """Return the error for a topic for which no relay states a time, if there is one."""
        for subject, said in self.said.items():
            if all(each.resolved_ms is None for each in said.values()):
                reasons = [
                    *(x.reason for x in said.values()),
                    *(x.what for x in self.faults.values()),
                ]
                return SyncUnreachableError(
                    printable(f"no relay states a resolved time for {subject}", reasons),
                    where=", ".join([*said, *self.faults]),
                    hint="it needs a cluster or consortium whose relays all run 0.6.0 or later",
                )
        return None

    def waiting(self) -> str:
        """Return in words how far the time has come, and who holds it back."""
        holders = sorted((x.resolved_ms, x.source) for y in self._timed() for x in y.holders)
        what = f"only messages from {period_text(0, self.resolved_ms)} are known to have arrived"
        return printable(f"{what}; waiting for", (x for _, x in holders)) if holders else what

    def _timed(self) -> list[Resolution]:
        return [
            x for each in self.said.values() for x in each.values() if x.resolved_ms is not None
        ]


def ask_resolved(
    options: SourceOptions, relays: Collection[str], since_ms: int, until_ms: int = 0
) -> Answers:
    """Ask some relays about a period of all that is read.

    Raises:
        SyncUnreachableError: no relay answers.

    """
    names = {bytes(topic_namespace(name)): name for name in options.topics}
    subjects: dict[str, tuple[list[bytes], list[str]]] = {}
    for parent in options.parents:
        # By name where possible: a relay learns the name of an id only with its first message.
        name = names.get(parent, "")
        is_plain = is_name(name) and not looks_like_pattern(name)
        subjects[repr(name or parent.hex())] = ([], [name]) if is_plain else ([parent], [])
    subjects |= {repr(text): ([], [text]) for text in sorted(options.pattern_texts)}
    subjects = subjects or {"all topics": ([], [])}
    all_ids = [each for ids, _ in subjects.values() for each in ids]
    all_texts = [each for _, texts in subjects.values() for each in texts]

    def about(client: RelaySyncClient, parents: list[bytes], patterns: list[str]) -> Resolution:
        try:
            return client.resolved(
                parents, patterns, since_ms=since_ms, until_ms=until_ms, members=options.members
            )
        except SyncRemoteError as error:
            if not is_denied(error):
                raise
            return Resolution(state="unknown", reason=error.what)

    def ask(_relay: str, client: RelaySyncClient) -> dict[str, Resolution]:
        of = partial(about, client)
        whole = of(all_ids, all_texts)
        if len(subjects) == 1 or (
            whole.resolved_ms is not None and not (until_ms and whole.expired)
        ):
            return dict.fromkeys(subjects, whole)
        return {subject: of(*selection) for subject, selection in subjects.items()}

    answers, faults = ask_each(options, relays, ask, len(subjects))
    if not answers and faults:
        raise no_relay_answers(faults)
    return Answers({x: {y: said[x] for y, said in answers.items()} for x in subjects}, faults)


def loss_text(loss: PossibleLoss) -> str:
    """Return a possible loss in words."""
    period = period_text(loss.since_ms, loss.until_ms)
    return printable(
        f"messages of {loss.source} in {loss.topic} {period} may be lost", [loss.reason]
    )


def printable(what: str, details: Iterable[str]) -> str:
    """Return a sentence that quotes relays, without control characters and of bounded length."""
    text = f"{what}: {', '.join(dict.fromkeys(details))}".removesuffix(": ")
    return "".join(filter(str.isprintable, text[:1_000]))
