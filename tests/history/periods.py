"""The promises of a relay's answer to the question whether a period is complete. Pure."""

from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import NamedTuple

from luxrelay.bus.model.resolution import Resolution

from .events import Finding


class Acknowledged(NamedTuple):
    """A message for which an honest relay has given a receipt."""

    relay: str
    topic: str
    timestamp: int
    word: str


class Closed(NamedTuple):
    """A period that a relay has called ``complete`` or ``lost``."""

    relay: str
    topic: str
    period: range
    answer: Resolution
    had: Collection[str]
    """The words of the messages that the relay was known to have stored, just after its answer."""
    may_lose: bool
    """Whether anything had happened by then that can lose a message of the topic."""

    def lacking(self, messages: Iterable[Acknowledged]) -> list[Acknowledged]:
        own = (x for x in messages if x.topic == self.topic and x.timestamp in self.period)
        return [each for each in own if each.word not in self.had]


def check(periods: Iterable[Closed], messages: Sequence[Acknowledged]) -> Iterator[Finding]:
    """Yield the false answers; a message counts even if it was acknowledged afterwards."""
    for each in periods:
        losses, where = each.answer.losses, f"{each.relay}, {each.topic}, {each.period}"
        unreported = [
            message
            for message in each.lacking(messages)
            if not any(x.since_ms <= message.timestamp < x.until_ms for x in losses)
        ]
        if unreported or (losses and each.answer.complete):
            what = f"{where}: {each.answer} without {unreported[:3]}"
            yield Finding("a closed period lacks only what lies in its losses", what)
        if losses and not each.may_lose:
            yield Finding("no loss is reported without a cause", f"{where}: {losses}")
        if any(loss.source == "liar" for loss in losses):
            yield Finding("a liar's word counts only for who asks for it", f"{where}: {losses}")
