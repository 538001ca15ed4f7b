"""The promises to publishers and subscribers, checked against a history and the stores. Pure."""

import math
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence

from .events import Event, Finding, of_kind, with_faults
from .stored import Stored

Stores = Mapping[str, Mapping[str, Stored]]
"""By relay and content id."""


def check(history: Sequence[Event], stores: Stores, readers: Sequence[str]) -> list[Finding]:
    """Return the broken promises, each with its shortest story."""
    case = _Case(history, stores)
    found = [*case.kept(), *case.agreed(), *case.losses()]
    for reader in readers:
        told = [each for each in history if each.who == reader]
        found += [
            *case.delivered(reader, told),
            *case.once(reader, told),
            *case.ordered(reader, told),
        ]
    return found


class _Case:
    def __init__(self, history: Sequence[Event], stores: Stores) -> None:
        self._history, self._stores = history, stores
        self._acknowledged = {x["word"]: x["hash"] for x in of_kind(history, "acknowledged")}
        self._about: dict[str, list[Event]] = defaultdict(list)
        self._slots: dict[str, set[tuple[str, int]]] = defaultdict(set)
        self._words: dict[tuple[str, int], set[str]] = defaultdict(set)
        for event in of_kind(history, "sent", "acknowledged", "delivered"):
            self._about[event["word"]].append(event)
        placed = [(x["word"], x["lane"], x["seq"]) for x in of_kind(history, "delivered")]
        placed += [(x.word, x.lane, x.seq) for store in stores.values() for x in store.values()]
        for word, lane, seq in placed:
            self._slots[word].add((lane, seq))
            self._words[lane, seq].add(word)

    def _finding(self, promise: str, what: str, words: Sequence[str]) -> Iterator[Finding]:
        """Yield a finding if there are such messages, with the story that has the fewest lines."""
        if words:
            word, story = min(((x, self._story(x)) for x in words[:200]), key=lambda x: len(x[1]))
            held = [
                name
                for name, store in self._stores.items()
                for x in store.values()
                if x.word == word
            ]
            yield Finding(
                promise, f"{len(words)} {what}, such as {word} (now at {held or 'no relay'})", story
            )

    def _story(self, word: str) -> list[Event]:
        """Return what happened to a message and to the others that had its sequence."""
        words = {word, *(rival for slot in self._slots[word] for rival in self._words[slot])}
        events = [event for each in words for event in self._about[each]]
        return with_faults(events, self._history) if events else []

    def kept(self) -> Iterator[Finding]:
        for relay, store in self._stores.items():
            held = {(each.word, each.hash) for each in store.values()}
            lost = [
                word for word, digest in self._acknowledged.items() if (word, digest) not in held
            ]
            promise = "an acknowledged message is at every relay, with its payload"
            yield from self._finding(promise, f"are not at {relay}", lost)

    def agreed(self) -> Iterator[Finding]:
        slots = [{x for x in store.values() if not x.displaced} for store in self._stores.values()]
        differing = sorted({each.word for each in set.union(*slots) - set.intersection(*slots)})
        yield from self._finding("relays agree on every slot", "differ", differing)

    def losses(self) -> Iterator[Finding]:
        """Nothing expires in a run, so no loss that a relay could make good is real."""
        promise = "a reported loss is real"
        for gap in of_kind(self._history, "gap"):
            stored = (x for store in self._stores.values() for x in store.values())
            held = (
                x for x in stored if x.lane == gap["lane"] and gap["first"] <= x.seq <= gap["last"]
            )
            if gap["reason"] in {"expired", "displaced"} and (found := next(held, None)):
                what = f"{gap.who} was told that {found.word} is {gap['reason']}"
                yield Finding(promise, what, with_faults([gap], self._history))
                return

    def delivered(self, reader: str, told: Sequence[Event]) -> Iterator[Finding]:
        got = {(each["word"], each["hash"]) for each in of_kind(told, "delivered")}
        missed = [word for word, digest in self._acknowledged.items() if (word, digest) not in got]
        promise = "an acknowledged message reaches every subscriber"
        yield from self._finding(promise, f"did not reach {reader}", missed)

    def once(self, reader: str, told: Sequence[Event]) -> Iterator[Finding]:
        """Only the message that a killed subscriber had in hand may come again."""
        messages = of_kind(told, "delivered")
        in_hand = {each.run: each["id"] for each in messages}
        runs: dict[str, int] = {}
        repeated = []
        for each in messages:
            before = runs.get(each["id"])
            if before is not None and (before == each.run or in_hand[before] != each["id"]):
                repeated.append(each["word"])
            runs[each["id"]] = each.run
        yield from self._finding("a message comes once", f"came again to {reader}", repeated)

    def ordered(self, reader: str, told: Sequence[Event]) -> Iterator[Finding]:
        """What is not marked late ascends in its lane, and in the order in which it was sent."""
        places: dict[tuple[int, str], tuple[int, float]] = {}
        numbers: dict[tuple[int, str], int] = {}
        early = []
        for each in of_kind(told, "delivered", "rewound"):
            lane = each.run, each["lane"]
            if each.kind == "rewound":
                places[lane] = each["to"], math.inf
            elif not each["late"]:
                process, _, number = each["word"].rpartition(".")
                sender, place = (each.run, process), (each["seq"], each.fields.get("index", 0))
                if place <= places.get(lane, (0, 0)) or int(number) < numbers.get(sender, 0):
                    early.append(each["word"])
                places[lane], numbers[sender] = place, int(number)
        promise = "a message is in order, or marked late"
        yield from self._finding(promise, f"were out of order at {reader}", early)
