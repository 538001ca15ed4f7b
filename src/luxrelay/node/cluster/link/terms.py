"""`StatedTerms`: the settings and refusals that partners tell each other; no I/O.

Two firms may describe the same topics by different patterns, so rules cannot be compared one by
one. Each relay instead gives its values for *samples*: a name or pattern for each of its own rules,
and those that the partner has given. A pattern is looked up as if it were a name.

Source: docs/development/peer-formats.md.
"""

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from itertools import islice, product, starmap
from typing import Final

from luxrelay.base.parsing.text import clean, parse_json
from luxrelay.bus.topics.patterns import TopicPattern, is_name
from luxrelay.errors import FrameError
from luxrelay.node.cluster.link.declined import RefusalCause
from luxrelay.node.cluster.link.selection import Selection

SAMPLES_MAX: Final = 512
"""The most samples that each of the two relays contributes."""
BYTES_MAX: Final = 1024 * 1024
_SHOWN_CHARS: Final = 120

Settings = Mapping[str, object]
"""Values by their keys in the configuration."""


@dataclass(frozen=True, slots=True)
class StatedTerms:
    """What one relay tells one partner."""

    settings: Settings = field(default_factory=dict)
    topics: Mapping[str, Settings] = field(default_factory=dict)
    """The relay's settings for each sample, which is a topic's name or a pattern."""
    refused: Mapping[RefusalCause, str] = field(default_factory=dict)
    """Why it does not take messages of the partner's firm, each cause with a topic."""
    packs: Mapping[str, bool] = field(default_factory=dict)
    """Maps each sample to whether other firms may pack unasked. A relay of 0.9.0 states nothing."""

    def encode(self) -> bytes:
        """Return the frame."""
        return json.dumps(asdict(self), ensure_ascii=False).encode()

    @classmethod
    def decode(cls, frame: bytes) -> StatedTerms:
        """Parse a frame; raises only `FrameError`."""
        with suppress(ValueError):
            match parse_json(frame):
                case {
                    "settings": dict(settings),
                    "topics": dict(topics),
                    "refused": dict(refused),
                    **rest,
                }:
                    packs = given if isinstance(given := rest.get("packs"), dict) else {}
                    samples = islice(topics.items(), 2 * SAMPLES_MAX)
                    known = {each.value: each for each in RefusalCause}
                    return cls(
                        settings,
                        {k: v for k, v in samples if is_name(k) and isinstance(v, dict)},
                        {
                            known.get(k, RefusalCause.OTHER): v
                            for k, v in refused.items()
                            if is_name(v)
                        },
                        {k: v is True for k, v in islice(packs.items(), 2 * SAMPLES_MAX)},
                    )
        raise FrameError("the frame is malformed", where="terms of a partner")

    def differences(self, theirs: StatedTerms) -> list[str]:
        """Return each setting that a partner has otherwise, once."""
        found = dict(_differing(self.settings, theirs.settings, ""))
        for sample, own in self.topics.items():
            other, where = theirs.topics.get(sample, {}), f" for {clean(sample, _SHOWN_CHARS)}"
            if not (_is_longer_queue(own, other) or _is_longer_queue(other, own)):
                for key, text in _differing(own, other, where):
                    found.setdefault(key, text)
        return list(found.values())


def _is_longer_queue(one: Settings, other: Settings) -> bool:
    """Return whether only one firm has a queue, whose jobs outlive the messages as by default."""
    match one, other:
        case {"queue": True, "ttl_ms": int(jobs_ms)}, {"ttl_ms": int(messages_ms)}:
            return "queue" not in other and jobs_ms >= messages_ms
    return False


def _differing(ours: Settings, theirs: Settings, where: str) -> Iterator[tuple[str, str]]:
    for key, own in ours.items():
        if (other := theirs.get(key, own)) != own and isinstance(other, str | int | None):
            yield key, f"{key}{where} is {_shown(other)} there and {_shown(own)} here"


def _shown(value: object) -> str:
    return "not set" if value is None else clean(json.dumps(value), _SHOWN_CHARS)


@dataclass(frozen=True, slots=True)
class OwnTerms:
    """A relay's configuration, private topics included."""

    settings: Settings
    of_topic: Callable[[str], Settings]
    patterns: Sequence[str]
    """The patterns that have values of their own."""
    names: Sequence[str]
    """The topics that do, and a name for each such prefix."""
    allows_packs: Callable[[str], bool]

    def told(
        self,
        crossing: Sequence[str],
        selection: Selection,
        theirs: StatedTerms,
        refused: Mapping[RefusalCause, str],
    ) -> StatedTerms:
        """Return what concerns the topics that a partner has selected, and may read."""
        common = _common(crossing, selection.patterns)
        candidates = [*common, *_common(common, self.patterns), *self.names]
        own = islice(filter(selection.matches, dict.fromkeys(candidates)), SAMPLES_MAX)
        both = dict.fromkeys([*own, *filter(selection.matches, theirs.topics)])
        samples = list(both)[: 2 * SAMPLES_MAX]
        return StatedTerms(
            self.settings if samples else {},
            {each: self.of_topic(each) for each in samples},
            {cause: name for cause, name in refused.items() if selection.matches(name)},
            {each: self.allows_packs(each) for each in samples},
        )


def _common(some: Sequence[str], others: Sequence[str]) -> list[str]:
    pairs = product(*(map(TopicPattern.parse, each[:SAMPLES_MAX]) for each in (some, others)))
    texts = {each.text for each in starmap(TopicPattern.common, pairs) if each}
    return sorted(filter(is_name, texts))
