"""Asks the relays for their resolved times, before which no honest message can still arrive.

A time is a relay's word about its own store, so it is taken before that relay's heads.
`bus.model.verdict` has the rule by which the answers count together.
"""

import logging
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from luxrelay.base.times import period_text
from luxrelay.bus import topic_namespace
from luxrelay.bus.model.resolution import DENIED, PossibleLoss, Resolution
from luxrelay.bus.model.verdict import Answers, PeriodQuestion, PeriodVerdict, judge
from luxrelay.bus.topics.patterns import EVERY_NAME, is_name, looks_like_pattern
from luxrelay.client.state.known_relays import KnownRelays
from luxrelay.errors import SyncRemoteError, SyncUnreachableError
from luxrelay.spark.source.options import SourceOptions
from luxrelay.spark.source.relays.asking import Faults, ask_each, no_relay_answers
from luxrelay.sync.rpc.client import RelaySyncClient
from luxrelay.sync.rpc.faults import is_denied

_TOPICS_MAX: Final = 256
"""Topics that a relay takes in one question."""
STRAY_HINT: Final = "start that relay, give it a token for all topics, or take it out of relays"
_LOG: Final = logging.getLogger("luxrelay.archive")
_Selection = tuple[list[bytes], list[str]]


class Said(NamedTuple):
    """What the relays say of one period."""

    question: PeriodQuestion
    answers: Answers
    peers: Mapping[str, str]
    """Maps each listed address to the relay's peer id, if it is known."""
    faults: Faults

    def verdict(self, among: Collection[str] | None = None) -> PeriodVerdict:
        """Return the verdict of all relays, or of those in ``among`` with the rest as absent."""
        answers = {
            subject: {x: y for x, y in by_relay.items() if among is None or x in among}
            for subject, by_relay in self.answers.items()
        }
        present = {relay for by_relay in answers.values() for relay in by_relay}
        absent = {relay: peer for relay, peer in self.peers.items() if relay not in present}
        return judge(self.question, answers, absent)

    def denials(self) -> list[tuple[str, str]]:
        """Return each relay and subject that its token denies, and that its cluster leaves open.

        A partner's relay may have a topic of that name which it does not share.
        """
        return [
            (relay, subject)
            for subject, by_relay in self.answers.items()
            for relay, answer in by_relay.items()
            if answer.reason == DENIED
            and all({relay, answer.relay}.isdisjoint(x.cluster) for x in by_relay.values())
        ]

    def error(self, what: str, reason: str) -> SyncUnreachableError:
        """Return an error with a verdict's reason, and with the faults of the absent relays."""
        return SyncUnreachableError(
            printable(what, [reason, *(each.what for each in self.faults.values())]),
            where=", ".join(self.faults or self.peers),
            hint=STRAY_HINT if self.faults else "`luxrelay resolved` shows what one relay knows",
        )


class ResolvedQuestions:
    """Asks about all that some options read, and remembers who has answered at each address.

    ``for_archive`` is for a reader that takes whatever there is. A relay that refuses the question
    then counts as one that cannot tell, and a named member need share only one of the topics.
    """

    def __init__(self, options: SourceOptions, *, for_archive: bool = False) -> None:
        self._options, self._for_archive = options, for_archive
        self._subjects = _subjects(options)
        self._known = KnownRelays("peer-id")
        self._peers = {relay: self._known.recall(relay) for relay in options.relays}
        self._denying: set[str] = set()

    def ask(self, relays: Collection[str], *periods: tuple[int, int]) -> list[Said]:
        """Return the answers for each period; an end of 0 is the present.

        Raises:
            SyncUnreachableError: no relay answers.

        """
        members, in_each_topic = self._options.members, not self._for_archive
        questions = [PeriodQuestion(*each, members, in_each_topic) for each in periods]

        def ask(relay: str, client: RelaySyncClient) -> list[dict[str, Resolution]]:
            return [self._by_subject(relay, client, each) for each in questions]

        found, faults = ask_each(self._options, relays, ask, len(self._subjects) * len(periods))
        if not found and faults:
            raise no_relay_answers(faults)
        peers = self.identify({x: answers[0].values() for x, answers in found.items()})

        def answers_to(number: int) -> Answers:
            return {x: {y: said[number][x] for y, said in found.items()} for x in self._subjects}

        return [Said(x, answers_to(n), peers, faults) for n, x in enumerate(questions)]

    def identify(self, found: Mapping[str, Collection[Resolution]]) -> dict[str, str]:
        """Note who has answered; return `Said.peers`."""
        for relay, answers in found.items():
            named = (each.relay for each in answers if each.relay and each.reason != DENIED)
            if (peer := next(named, self._peers[relay])) != self._peers[relay]:
                self._peers[relay] = peer
                self._known.remember(relay, peer)
        unknown = [relay for relay, peer in self._peers.items() if not (peer or relay in found)]
        said = [each for answers in found.values() for each in answers]
        return self._peers | _among_unlinked(unknown, said, {*self._peers.values()})

    def _by_subject(
        self, relay: str, client: RelaySyncClient, question: PeriodQuestion
    ) -> dict[str, Resolution]:
        """Ask about all subjects at once, and about each only if another relay may know more."""

        def about(selections: Collection[_Selection], members: Sequence[str] | None) -> Resolution:
            try:
                return client.resolved(
                    [each for ids, _ in selections for each in ids],
                    [each for _, texts in selections for each in texts],
                    since_ms=question.since_ms,
                    until_ms=question.until_ms,
                    members=members,
                )
            except SyncRemoteError as error:
                if is_denied(error) or DENIED in error.what:
                    self._warn_of_denial(relay, error)
                    return Resolution(state="unknown", reason=DENIED, relay=self._peers[relay])
                if self._for_archive:
                    return Resolution(state="unknown", reason=error.what)
                raise

        def about_one(selection: _Selection) -> Resolution:
            found = about([selection], named)
            if not (self._for_archive and named and found.topics and found.resolved_ms is None):
                return found
            # One of the named members may not share these topics. So ask about all members: an
            # answer that has a resolved time lists those that do share them.
            if (for_all := about([selection], None)).resolved_ms is None:
                return found
            found = about([selection], [x.name for x in for_all.members if x.name in named])
            return for_all if found.resolved_ms is None else found

        subjects, named = self._subjects, self._options.members
        whole = about(subjects.values(), named)
        is_doubtful = question.until_ms and (whole.expired or whole.state == "unknown")
        if len(subjects) == 1 or not (whole.resolved_ms is None or is_doubtful):
            return dict.fromkeys(subjects, whole)
        return {subject: about_one(selection) for subject, selection in subjects.items()}

    def _warn_of_denial(self, relay: str, error: SyncRemoteError) -> None:
        if relay not in self._denying:
            self._denying.add(relay)
            what = f"no period is stated for topics that the token does not allow at relay {relay}"
            _LOG.warning("source luxrelay: %s", printable(what, [error.what]))


def _among_unlinked(
    unknown: Sequence[str], said: Sequence[Resolution], known: Collection[str]
) -> dict[str, str]:
    """Return a peer id for each absent relay that has never answered this machine, or for none.

    An address says nothing, since it may be a proxy's. If the clusters that answer miss at least as
    many relays as the reader does, they are taken to miss the same ones.
    """
    linked = {peer for each in said for peer in each.cluster if peer not in each.unlinked}
    missed = sorted({peer for each in said for peer in each.unlinked} - linked - {*known})
    return dict(zip(unknown, missed, strict=False)) if len(unknown) <= len(missed) else {}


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
