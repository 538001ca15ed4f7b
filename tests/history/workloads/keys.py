"""`workers` with drawn keys, a group that is ordered by them, and an operator who skips letters."""

from collections.abc import Iterator

from forked import run_command

from ..events import Finding, of_kind
from .workers import Workers

CALM_S = 20
"""So long after a step of a fault, the group may still have two coordinators."""


class Keys(Workers):
    groups = (("ordered", "key"),)
    keys = 32

    def faults(self):
        return super().faults() | {"skip": lambda _: self._skip()}

    def _skip(self) -> None:
        relay = self.run.cluster.relays[0]
        words = "group", "skip", self.topics[0], "--all", "--gateway", relay.url
        run_command(*words, variables={"LUXRELAY_TOKEN": relay.token})

    def findings(self) -> list[Finding]:
        self._skip()
        return [*super().findings(), *self._across_senders()]

    def _across_senders(self) -> Iterator[Finding]:
        """Yield jobs that have overtaken one that was acknowledged before they were sent."""
        sent = {x["word"]: x.at for x in of_kind(self.history, "sent")}
        acknowledged = {x["word"]: x.at for x in of_kind(self.history, "acknowledged")}
        steps = [x.at for x in self.history if x.who == "faults"]
        ended = {word for _, word in self.dead}
        newest = {}
        for event in of_kind(self.history, "started", "finished"):
            word, ahead = event["word"], newest.setdefault(event["key"], event)
            if event.kind == "started":
                newest[event["key"]] = max(ahead, event, key=lambda x: sent[x["word"]])
            elif word in acknowledged and word not in ended:
                ended.add(word)
                is_calm = not any(sent[word] - CALM_S < at < event.at for at in steps)
                if is_calm and acknowledged[word] < sent[ahead["word"]]:
                    what = f"{ahead['word']} began before {word} had ended"
                    story = self._story(word, ahead["word"])
                    yield Finding("a key keeps its order across senders", what, story)


WORKLOAD = Keys
