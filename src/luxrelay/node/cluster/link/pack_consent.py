"""`PackConsent`: the shared topics in which a partner's relay allows packs; no I/O.

A pack changes what the readers of every firm get, so each firm must allow it. The answer for a name
is that of the most specific sample in the partner's terms, as the partner's own rules would choose.
"""

from collections.abc import Mapping
from contextlib import suppress

from luxrelay.bus.topics.patterns import PatternIndex, TopicPattern
from luxrelay.errors import BusArgumentError


class PackConsent:
    """Tells in which shared topics a partner's relay allows packs.

    It never changes, so any thread may read it.
    """

    def __init__(self, samples: Mapping[str, bool]) -> None:
        self._samples = samples
        self._index = PatternIndex[tuple[int, bool]]()
        for sample, is_allowed in samples.items():
            with suppress(BusArgumentError):  # the sample of a prefix is no pattern
                beginning = sample.partition("*")[0]
                self._index.add(TopicPattern.parse(sample), (-len(beginning), is_allowed))

    def allows(self, name: str) -> bool:
        """Return whether senders may pack in a topic; among equal samples a refusal counts."""
        if name in self._samples:
            return self._samples[name]
        return min(self._index.match(name), default=(0, False))[1]
