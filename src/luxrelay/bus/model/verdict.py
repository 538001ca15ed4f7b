"""Whether a period is complete, from the answers of the relays that a reader lists. Pure.

The command, the client, Spark and the archive all decide with `judge`. A relay's answer holds for
its own store and for the topics that it carries, so the whole question is covered only if

- each listed relay answers, or is known to belong to a cluster of which another relay does;
- a relay that denies a topic is of such a cluster too, or of a partner of one;
- some cluster carries each topic and pattern;
- in each such cluster, the relays that have closed the period carry all that any of them does,
  apart from topics that were added after the period began.

Any relay may lie. The earliest time and the losses of all count, so a liar can delay a reader or
make it fail, but cannot close a period that another relay holds open.
"""

import math
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from itertools import islice
from types import MappingProxyType
from typing import Final, NamedTuple

from luxrelay.bus.model.resolution import (
    DENIED,
    Holder,
    PeriodState,
    PossibleLoss,
    Resolution,
    pattern_of,
)
from luxrelay.bus.topics.patterns import looks_like_pattern

_PATTERNS_MAX: Final = 256
"""Patterns of a cluster that are searched for one that is wider than another relay's."""

Answers = Mapping[str, Mapping[str, Resolution]]
"""Maps a topic or pattern, and then a relay's address, to that relay's answer."""
_Cluster = dict[str, Resolution]


class PeriodQuestion(NamedTuple):
    """A period in Unix milliseconds, and the named members; an end of 0 is the present."""

    since_ms: int
    until_ms: int
    members: Collection[str] | None = None
    in_each_topic: bool = True
    """Whether each named member must share each topic and pattern, or only one of them."""


class PeriodVerdict(NamedTuple):
    """What all answers say together; the first fields are those of a `Resolution`."""

    state: PeriodState
    reason: str
    resolved_ms: int | None
    """The earliest time that any relay states."""
    holders: tuple[Holder, ...]
    losses: tuple[PossibleLoss, ...]
    expired: bool
    untimed: str
    """Why `resolved_ms` does not hold for some part that the answering relays carry, or lack."""
    strays: tuple[str, ...]
    """The relays that are absent or deny a topic, and may be of a further cluster."""

    @property
    def is_closed(self) -> bool:
        """Whether all parts are closed; a known loss is ``lost`` also beside an unknown part."""
        return self.state in {"complete", "lost"} and not self.reason


def judge(
    question: PeriodQuestion, answers: Answers, absent: Mapping[str, str] = MappingProxyType({})
) -> PeriodVerdict:
    """Return the verdict; ``absent`` has the other listed addresses, with a peer id if known."""
    denials = dict(_denials(question, answers))
    answers = {x: {k: v for k, v in y.items() if v.reason != DENIED} for x, y in answers.items()}
    said = [each for by_relay in answers.values() for each in by_relay.values()]
    untimed, uncovered, expired = list[str](), list[str](), False
    for subject, by_relay in answers.items():
        clusters = [x for cluster in _clusters(by_relay) if (x := _carriers(cluster))]
        if not clusters:
            untimed.append(_reasons(by_relay, by_relay) or f"no relay carries {subject}")
        for cluster in clusters:
            timed = {k: v for k, v in cluster.items() if v.resolved_ms is not None}
            closed = {k: v for k, v in timed.items() if _has_closed(v, question)}
            for known, faults in (timed, untimed), (closed, uncovered):
                if not _covers(known.values(), cluster, subject):
                    others = {k: v for k, v in cluster.items() if k not in known}
                    faults.append(_reasons(others, by_relay) or "the answer lacks a part")
            kept = [each for each in (closed or timed).values() if not each.expired]
            expired |= any(x.expired for x in cluster.values()) and not _covers(
                kept, cluster, subject
            )
    strays = tuple(_strays(answers, absent))
    gaps = [f"{x} does not answer, and may belong to another cluster" for x in strays]
    gaps += (
        f"the token for {x} does not allow {y}, which it may carry" for x, y in denials.items()
    )
    if not (untimed or question.in_each_topic):
        untimed += (f"no topic was shared with {x} then" for x in _unshared(question, said))
    gaps += untimed or uncovered
    losses = tuple(dict.fromkeys(loss for each in said for loss in each.losses))
    waiting = [each for each in said if _is_open(each, question)]
    state: PeriodState
    if waiting:
        state, gaps = "open", [each.reason for each in waiting]
    elif any(each.state == "lost" for each in said) or (losses and not gaps):
        state = "lost"
    else:
        state = "unknown" if gaps or not said else "complete"
    holders = {holder for each in said for holder in each.holders}
    return PeriodVerdict(
        state,
        _joined(gaps),
        min((each.resolved_ms for each in said if each.resolved_ms is not None), default=None),
        tuple(sorted(holders, key=lambda each: (each.resolved_ms, each.source))),
        losses,
        expired,
        _joined(untimed),
        (*strays, *denials),
    )


def _is_open(answer: Resolution, question: PeriodQuestion) -> bool:
    """Return whether a relay holds the period open, by its state or by its time."""
    is_behind = answer.resolved_ms is not None and answer.resolved_ms < question.until_ms
    return answer.state == "open" or (is_behind and answer.state != "unknown")


def _has_closed(answer: Resolution, question: PeriodQuestion) -> bool:
    """Return whether an answer closes the whole period, for all named members."""
    if answer.state not in {"complete", "lost"}:
        return False
    is_whole = answer.since_ms <= question.since_ms and question.until_ms <= answer.until_ms
    return is_whole and not (question.in_each_topic and _unshared(question, [answer]))


def _unshared(question: PeriodQuestion, said: Collection[Resolution]) -> list[str]:
    """Return the named members that none of some answers covers."""
    return sorted({*(question.members or ())} - _firms(said))


def _firms(said: Iterable[Resolution]) -> set[str]:
    return {name for x in said for name in (x.firm, *(each.name for each in x.members)) if name}


def _denials(question: PeriodQuestion, answers: Answers) -> Iterator[tuple[str, str]]:
    """Yield each relay that denies a subject for which no other answers in its place, and that."""

    def said_by(address: str) -> list[Resolution]:
        return [each[address] for each in answers.values() if address in each]

    for subject, by_relay in answers.items():
        if not (denied := {k: v for k, v in by_relay.items() if v.reason == DENIED}):
            continue
        carriers = _carriers({k: v for k, v in by_relay.items() if k not in denied})
        for address, denial in denied.items():
            if any({address, denial.relay} & {*each.cluster} for each in carriers.values()):
                continue
            # A partner's token need not allow the reader's private topics. What the partner shares
            # of the subject is covered by the answer of the firm with which it shares that.
            firm = next((each.firm for each in said_by(address) if each.firm), "")
            others = [x for x, each in carriers.items() if each.firm not in {"", firm}]
            is_left_out = question.members is not None and firm not in question.members
            if not (firm and any(is_left_out or firm in _firms(said_by(x)) for x in others)):
                yield address, subject


def _clusters(by_relay: Mapping[str, Resolution]) -> list[_Cluster]:
    """Return the answers by cluster; two relays are of one only if each lists the other."""
    clusters: list[_Cluster] = []
    for address, answer in by_relay.items():
        own = (x for x in clusters if any(_are_peers(answer, each) for each in x.values()))
        if (cluster := next(own, None)) is None:
            clusters.append(cluster := {})
        cluster[address] = answer
    return clusters


def _are_peers(one: Resolution, other: Resolution) -> bool:
    return one.relay in other.cluster and other.relay in one.cluster


def _carriers(cluster: _Cluster) -> _Cluster:
    """Return the answers of the relays that carry some part of the question."""
    # A relay that has not judged names neither itself nor its topics, but may carry it.
    return {address: each for address, each in cluster.items() if each.topics or not each.relay}


def _covers(answers: Collection[Resolution], cluster: _Cluster, subject: str) -> bool:
    """Return whether some relays carry all parts of a subject that their cluster carries."""
    if not answers or not looks_like_pattern(subject):
        return bool(answers)
    known = {part for each in answers for part in each.topics}
    wide = [*map(pattern_of, islice(filter(looks_like_pattern, sorted(known)), _PATTERNS_MAX))]
    others = {part for each in cluster.values() for part in _owed(each, answers)} - known
    needed = filter(pattern_of(subject).overlaps, map(pattern_of, others))
    return all(any(each.covers(part) for each in wide) for part in needed)


def _owed(answer: Resolution, others: Collection[Resolution]) -> Iterator[str]:
    """Yield the parts of an answer, without those that its cluster added after the period began.

    A new store names all its topics, because it cannot know which are older than itself. Another
    relay's word that a topic is new counts only if it added the topic before that store began.
    Otherwise a wiped store may have had the only copy.
    """
    own = dict(answer.added_ms)
    stated = (x for each in others if own and each is not answer for x in each.added_ms)
    added = dict(sorted(stated, reverse=True))  # the earliest time of each part stays
    patterns = islice(filter(looks_like_pattern, added), _PATTERNS_MAX)
    wide = [(pattern_of(x), added[x]) for x in patterns]
    for part in answer.topics:
        starts = [ms for each, ms in wide if each.covers(pattern_of(part))]
        if min([added.get(part, math.inf), *starts]) > own.get(part, -1):
            yield part


def _strays(answers: Answers, absent: Mapping[str, str]) -> Iterator[str]:
    """Yield the absent relays for whose cluster no relay has answered."""
    said: Sequence[Resolution] = [x for by_relay in answers.values() for x in by_relay.values()]
    known = {name for each in said for name in each.cluster} if absent else set()
    yield from (address for address, peer in absent.items() if (peer or address) not in known)


def _reasons(some: Mapping[str, Resolution], of: Collection[str]) -> str:
    """Return the reasons of some answers, with their addresses if there are several relays."""
    reasons = ((address, each.reason) for address, each in some.items() if each.reason)
    return _joined(f"{address}: {reason}" if len(of) > 1 else reason for address, reason in reasons)


def _joined(texts: Iterable[str]) -> str:
    return "; ".join(dict.fromkeys(filter(None, texts)))
