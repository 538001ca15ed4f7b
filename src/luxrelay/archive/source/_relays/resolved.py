"""Asks the relays for their resolved times, before which no honest message can still arrive.

A time is a relay's word about its own store, so it is taken before that relay's heads.
`_model.verdict` has the rule by which the answers count together.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from luxrelay._model.resolution import PossibleLoss, Resolution
from luxrelay._model.verdict import Answers, PeriodQuestion, PeriodVerdict, judge
from luxrelay.archive._times import period_text
from luxrelay.archive.source._relays.asking import Faults, ask_each, no_relay_answers
from luxrelay.archive.source.options import SourceOptions
from luxrelay.bus import topic_namespace
from luxrelay.bus._patterns import EVERY_NAME, is_name, looks_like_pattern
from luxrelay.errors import SyncRemoteError, SyncUnreachableError
from luxrelay.sync.rpc.client import RelaySyncClient
from luxrelay.sync.rpc.faults import is_denied

_TOPICS_MAX: Final = 256
"""Topics that a relay takes in one question."""
STRAY_HINT: Final = "start that relay, take it out of relays, or list it as sync.peers spells it"
_LOG: Final = logging.getLogger("luxrelay.archive")
_Selection = tuple[list[bytes], list[str]]


class Said(NamedTuple):
    """What the relays say of one period."""

    question: PeriodQuestion
    answers: Answers
    peers: Mapping[str, str]
    """Every listed address, with the peer id that it has given last; empty without one."""
    faults: Faults

    def verdict(self, among: Collection[str] | None = None) -> PeriodVerdict:
        """Return it by all answers, or by those of some relays; the others count as absent."""
        answers = {
            subject: {x: y for x, y in by_relay.items() if among is None or x in among}
            for subject, by_relay in self.answers.items()
        }
        present = {relay for by_relay in answers.values() for relay in by_relay}
        absent = {relay: peer for relay, peer in self.peers.items() if relay not in present}
        return judge(self.question, answers, absent)

    def error(self, what: str, reason: str) -> SyncUnreachableError:
        """Return an error with a verdict's reason, and with the faults of the absent relays."""
        return SyncUnreachableError(
            printable(what, [reason, *(each.what for each in self.faults.values())]),
            where=", ".join(self.faults or self.peers),
            hint=STRAY_HINT if self.faults else "`luxrelay resolved` shows what one relay knows",
        )


class ResolvedQuestions:
    """Asks about all that some options read, and remembers who has answered at each address.

    With ``tolerant``, a relay that refuses the question counts as one that cannot tell.
    """

    def __init__(self, options: SourceOptions, *, tolerant: bool = False) -> None:
        self._options, self._tolerant = options, tolerant
        self._subjects = _subjects(options)
        self._peers = dict.fromkeys(options.relays, "")
        self._denying: set[str] = set()

    def ask(self, relays: Collection[str], *periods: tuple[int, int]) -> list[Said]:
        """Return the answers for each period; an end of 0 is the present.

        Raises:
            SyncUnreachableError: no relay answers.

        """
        questions = [PeriodQuestion(*each, self._options.members) for each in periods]

        def ask(relay: str, client: RelaySyncClient) -> list[dict[str, Resolution]]:
            return [self._by_subject(relay, client, each) for each in questions]

        found, faults = ask_each(self._options, relays, ask, len(self._subjects) * len(periods))
        if not found and faults:
            raise no_relay_answers(faults)
        for relay, answers in found.items():
            named = (each.relay for by_subject in answers for each in by_subject.values())
            self._peers = self._peers | {relay: next(named, "")}

        def answers_to(number: int) -> Answers:
            return {x: {y: said[number][x] for y, said in found.items()} for x in self._subjects}

        return [Said(x, answers_to(n), self._peers, faults) for n, x in enumerate(questions)]

    def _by_subject(
        self, relay: str, client: RelaySyncClient, question: PeriodQuestion
    ) -> dict[str, Resolution]:
        """Ask about all subjects at once, and about each only if another relay may know more."""

        def about(selections: Collection[_Selection]) -> Resolution:
            try:
                return client.resolved(
                    [each for ids, _ in selections for each in ids],
                    [each for _, texts in selections for each in texts],
                    since_ms=question.since_ms,
                    until_ms=question.until_ms,
                    members=self._options.members,
                )
            except SyncRemoteError as error:
                if is_denied(error):  # nothing of it is read there, as if it were not carried
                    self._warn_of_denial(relay, error)
                    return Resolution(state="unknown", reason=error.what, relay=relay)
                if self._tolerant:
                    return Resolution(state="unknown", reason=error.what)
                raise

        subjects = self._subjects
        whole = about(subjects.values())
        is_doubtful = question.until_ms and (whole.expired or whole.state == "unknown")
        if len(subjects) == 1 or not (whole.resolved_ms is None or is_doubtful):
            return dict.fromkeys(subjects, whole)
        return {subject: about([selection]) for subject, selection in subjects.items()}

    def _warn_of_denial(self, relay: str, error: SyncRemoteError) -> None:
        if relay not in self._denying:
            self._denying.add(relay)
            what = f"periods leave out the topics that the token does not allow at relay {relay}"
            _LOG.warning("source luxrelay: %s", printable(what, [error.what]))


def _subjects(options: SourceOptions) -> dict[str, _Selection]:
    """Return the topics and patterns that are read, each with the ids and texts to ask for."""
    names = {bytes(topic_namespace(name)): name for name in options.topics}
    subjects: dict[str, _Selection] = {text: ([], [text]) for text in sorted(options.pattern_texts)}
    for parent in options.parents:
        # By name where possible: a relay learns the name of an id only with its first message.
        if is_name(name := names.get(parent, "")) and not looks_like_pattern(name):
            subjects[name] = [], [name]
        else:
            subjects[parent.hex()] = [parent], []
    if not subjects or options.namespaces or len(options.parents) > _TOPICS_MAX:
        return {EVERY_NAME.text: ([], [])}  # all that a relay carries
    return subjects


def waiting_text(verdict: PeriodVerdict) -> str:
    """Return in words how far the time has come, and who holds it back."""
    known = period_text(0, verdict.resolved_ms or 0)
    what = f"only messages from {known} are known to have arrived"
    if verdict.resolved_ms is None:
        what = "no relay states a resolved time yet"
    names: Sequence[str] = [*verdict.strays, *(each.source for each in verdict.holders)]
    text = printable(f"{what}; waiting for", names) if names else what
    return printable(text, [verdict.reason] if verdict.state == "open" and verdict.reason else [])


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
