"""Asks relays for seals, each signer in a thread of its own, so that none holds up the others."""

import time
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from itertools import islice
from typing import Final, NamedTuple

from luxrelay.archive.seals.kept import KeptSeal, SealContent
from luxrelay.archive.seals.schedule import TopicDay
from luxrelay.base.parsing.text import clean
from luxrelay.bus.seals.collect import SealRequest, seal_parts
from luxrelay.bus.seals.seal import NOTE_BYTES_MAX, Seal
from luxrelay.errors import LuxRelayError, ProofError, SyncUnreachableError
from luxrelay.spark.source.connection import connect
from luxrelay.spark.source.options import SourceOptions
from luxrelay.sync.rpc.client import RelaySyncClient
from luxrelay.sync.rpc.seal_calls import ask_seal

SIGNERS_MAX: Final = 128
"""That one relay may name in a round; a verifier takes 256 seals for a day."""
PATIENCE_S: Final = 10.0
_ANSWER_S: Final = 0.1
"""Each seal adds this to its signer's time, up to `_ROUND_S`; each megabyte adds a second."""
_ROUND_S: Final = 30.0
_ROUND_BYTES: Final = 64 * 1024 * 1024
"""A signer that has sent this much is asked for no further seal in the round."""
_SEAL_BYTES_MAX: Final = 512 * 1024 * 1024
"""100,000 senders that publish in each hour of a day make about 450 MB."""
_FAILURES_MAX: Final = 16
"""A signer that fails this many times in a row is taken to be down."""
_BYTES_PER_MESSAGE: Final = 400
"""Twice a run of one message."""
_REASON_CHARS: Final = 200


class SealQuestion(NamedTuple):
    """One seal to ask for."""

    subject: TopicDay
    name: str
    """The topic's name, which a relay may have forgotten; empty if the archive lacks it too."""
    relay: str
    signer: str = ""
    """Empty for the relay itself."""
    member: str = ""
    bytes_max: int = _SEAL_BYTES_MAX


class SealRound(NamedTuple):
    """The signers' answers to one round of requests for seals."""

    answers: dict[TopicDay, list[KeptSeal]]
    """The seals of each topic and day, with a record for each seal that is absent."""
    postponed: set[TopicDay]
    """A signer that was answering had no time left for them."""


def ask_round(
    options: SourceOptions,
    relays: Mapping[TopicDay, Collection[str]],
    settled: Mapping[TopicDay, Collection[str]],
    names: Mapping[bytes, str],
    now_ms: int,
) -> SealRound:
    """Ask some relays about each subject, in order, and then the further signers that they name.

    ``settled`` has the signers that need not be asked. Whatever a relay does, this raises nothing.
    """
    found, named = SealRound(defaultdict(list), set()), defaultdict[str, set[str]](set)
    first = (
        SealQuestion(subject, names.get(subject.topic, ""), relay)
        for subject, some in relays.items()
        for relay in some
    )
    further: dict[tuple[TopicDay, str], SealQuestion] = {}
    for (subject, name, relay, *_), _, signers in _carriers(
        _ask(options, first, now_ms, found), found
    ):
        own = found.answers[subject]
        done = {each.signer for each in own}.union(settled.get(subject, ()))
        most = max(each.content.messages for each in own if each.content)
        # A partner may invent runs, but cannot fill the archive with them.
        bytes_max = min(NOTE_BYTES_MAX + _BYTES_PER_MESSAGE * most, _SEAL_BYTES_MAX)
        for signer, member in signers.items():
            if len(named[relay]) < SIGNERS_MAX:
                named[relay].add(signer)
            if signer in named[relay] and signer not in done:
                question = SealQuestion(subject, name, relay, signer, member, bytes_max)
                further.setdefault((subject, signer), question)
    order = {subject: place for place, subject in enumerate(relays)}
    _ask(options, sorted(further.values(), key=lambda x: order[x.subject]), now_ms, found)
    return found


_Answered = tuple[SealQuestion, KeptSeal, Mapping[str, str]]


def _carriers(direct: list[_Answered], found: SealRound) -> Iterator[_Answered]:
    """Drop the seal of a relay that lacks the topic, or an export would require its firm."""

    def knows(seal: KeptSeal) -> bool:
        return bool((x := seal.content) and (x.messages or x.times(without={"unknown"})))

    named = defaultdict[TopicDay, set[str]](set)
    for question, seal, signers in direct:
        named[question.subject].update([seal.signer, *signers] if knows(seal) else ())
    for question, seal, signers in direct:
        if seal.signer in (named[question.subject] or {seal.signer}):
            yield question, seal, signers
        else:
            found.answers[question.subject].remove(seal)


def _ask(
    options: SourceOptions, questions: Iterable[SealQuestion], now_ms: int, found: SealRound
) -> list[_Answered]:
    """Add the answers to ``found``, and return the seals among them with their relays' signers."""
    queues: dict[tuple[str, str], _Queue] = defaultdict(partial(_Queue, now_ms))
    for each in questions:
        queues[each.relay, each.signer].questions.append(each)
    # The clients are closed first, which ends the calls of the threads that are late.
    with ThreadPoolExecutor(len(queues) or 1, "luxrelay-seals") as pool, ExitStack() as stack:
        relays = {relay for relay, _ in queues}
        clients = {relay: stack.enter_context(connect(relay, options)) for relay in relays}
        work = {pool.submit(x.work, clients[relay]): x for (relay, _), x in queues.items()}
        while (left_s := max((y.left_s for x, y in work.items() if not x.done()), default=0)) > 0:
            wait(work, min(left_s, 1))
    for future, queue in work.items():
        future.result()
        for each in queue.questions[len(queue.answers) :]:
            queue.answers.append(queue.absent(each, queue.fault))
            if not queue.fault:
                found.postponed.add(each.subject)
        for question, seal, _ in queue.answers:
            found.answers[question.subject].append(seal)
    return [each for queue in work.values() for each in queue.answers if each[1].content]


class _Queue:
    """The questions for one signer."""

    def __init__(self, now_ms: int) -> None:
        self.questions: list[SealQuestion] = []
        self.answers: list[_Answered] = []
        self.fault = ""
        """Why the remaining questions were not put; empty if time or room ran out."""
        self._now_ms, self._began = now_ms, time.monotonic()
        self._seals = self._bytes = 0

    @property
    def left_s(self) -> float:
        allowed_s = min(PATIENCE_S + self._seals * _ANSWER_S, _ROUND_S) + self._bytes / 1e6
        return self._began + allowed_s - time.monotonic()

    def work(self, client: RelaySyncClient) -> None:
        failures = 0
        for question in self.questions:
            try:
                self.answers.append(self._seal(client, question))
                self._seals, failures = self._seals + 1, 0
            except LuxRelayError as error:
                if self.left_s <= 0:
                    break
                self.answers.append(self.absent(question, error.what))
                failures += 1
                if failures >= _FAILURES_MAX or isinstance(error, SyncUnreachableError):
                    self.fault = error.what
                    return
            is_over = time.monotonic() > self._began + _ROUND_S or self._bytes > _ROUND_BYTES
            if is_over or self.left_s <= 0:
                break
        if self.left_s <= 0 and self._seals < _FAILURES_MAX:
            self.fault = "it answers too slowly"

    def absent(self, question: SealQuestion, reason: str) -> _Answered:
        *_, relay, signer, member, _ = question
        blank = KeptSeal(signer=signer, member=member, relay=relay, asked_ms=self._now_ms)
        return question, replace(blank, reason=clean(reason, _REASON_CHARS)), {}

    def _seal(self, client: RelaySyncClient, question: SealQuestion) -> _Answered:
        subject, notes, signers, signer = question.subject, list[str](), dict[str, str](), ""

        def parts() -> Iterator[Seal]:
            nonlocal signer, signers
            request = SealRequest(
                subject.topic, subject.period, question.signer, name=question.name
            )
            size = 0
            for answer, signer, part in seal_parts(partial(ask_seal, client), request):  # noqa: B007
                notes.append(answer.note)
                size += len(answer.note)
                if size > question.bytes_max:
                    raise ProofError("its seal is too large for the messages of the day")
                self._bytes += len(answer.note)
                listed = islice(answer.signers.items(), SIGNERS_MAX)
                signers = {clean(peer, 64): clean(member, 64) for peer, member in listed}
                yield part

        content = SealContent.of(parts())
        member = question.member or signers.get(signer, "")
        seal = replace(self.absent(question, "")[1], signer=signer, member=member)
        return question, replace(seal, notes=tuple(notes), content=content), signers
