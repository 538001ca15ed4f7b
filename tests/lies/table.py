"""The cases of `vectors/lies/table.toml`, and whether what a client said fits one. No network."""

import tomllib
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from .forwarder import Json

TABLE = Path(__file__).resolve().parents[2] / "vectors" / "lies" / "table.toml"
STORED = ("a1", "b1", "a2", "a3", "b2", "a4", "a5")
"""A sender and a sequence, which are also the payload; in order of time."""
PUBLISHED = ("a3", "a4", "a5")
"""By a publisher, after a1 and a2."""
LAST = "a6"
"""Stored between the two runs of ``afterwards``, or during a run if the lie is about it."""
LIAR = 0
LISTS = {
    "alone": (LIAR,),
    "first": (LIAR, 1),
    "second": (1, LIAR),
    "of_three": (LIAR, 1, 2),
    "afterwards": (LIAR,),
}
"""The relays that the client lists."""
ALARMS = frozenset(
    {"gap", "withheld", "rejected", "refused", "incomplete", "missed", "beyond", "error"}
)


@dataclass(frozen=True, kw_only=True)
class Case:
    """One row, with one list of relays and one kind of client."""

    name: str
    listed: str
    client: str
    lie: Mapping[str, Any] = field(default_factory=dict)
    of: str = ""
    absent: str = ""
    options: Mapping[str, Any] = field(default_factory=dict)
    gets: str = "all"
    reports: str = ""
    may: str = ""
    repeats: bool = False
    copies_max: int = 0
    requests_max: int | None = None

    def __str__(self) -> str:
        return f"{self.client}, {self.listed}: {self.name}"

    @property
    def genuine(self) -> set[str]:
        has_last = self.listed == "afterwards" or LAST in self.of
        names = {*STORED, *[LAST] * has_last} - {*self.absent.split()}
        return set(PUBLISHED) if self.client == "publish" else names

    @property
    def due(self) -> set[str]:
        if self.gets == "rest":
            return self.genuine - set(self.of.split())
        return self.genuine if self.gets == "all" else set(self.gets.split())


def cases() -> Iterator[Case]:
    for row in tomllib.loads(TABLE.read_text())["row"]:
        outcomes = {name: row.pop(name) for name in LISTS if name in row}
        clients = row.pop("clients")
        for listed, outcome in outcomes.items():
            for client in outcome.pop("clients", clients).split():
                yield Case(listed=listed, client=client, **row | outcome)


@dataclass
class Seen:
    """What a client has said in a case, with senders in place of lanes."""

    case: Case
    topic: str
    liar: str
    """Its address."""
    lines: list[Json] = field(default_factory=list)

    def of_type(self, *types: str) -> list[Json]:
        return [each for each in self.lines if each["type"] in types]

    @property
    def texts(self) -> list[str]:
        return [each["text"] for each in self.of_type("message", "receipt")]

    def lacks(self) -> Iterator[str]:
        """Yield what has not happened yet."""
        if missing := self.case.due - set(self.texts):
            yield f"did not get {' '.join(sorted(missing))}"
        for report in self.case.reports.split():
            if not self.of_type(*report.split("|")):
                yield f"did not report {report}"
        if "gap" in self.case.reports.split():
            told = {name for each in self.of_type("gap") for name in _names(each)}
            if silent := {*self.case.of.split()} - told - {*self.texts}:
                yield f"no gap has {' '.join(sorted(silent))}"

    def wrongs(self) -> Iterator[str]:
        """Yield what must never happen."""
        case = self.case
        if false := set(self.texts) - case.genuine:
            yield f"accepted {' '.join(sorted(false))}"
        if not case.repeats and (twice := Counter(self.texts) - Counter(set(self.texts))):
            yield f"got {' '.join(sorted(twice))} twice"
        allowed = f"{case.reports} {case.may}".replace("|", " ").split()
        for line in self.of_type("crash", *ALARMS.difference(allowed))[:1]:
            yield f"reported {line['type']}"
        if len(self.of_type("refused")) > 1:
            yield "reported a refusal twice"
        if case.client != "work" and not case.repeats:
            yield from _disorder(self.of_type("message"))
        for line in self.of_type("withheld"):
            if not line["relay"].endswith(self.liar) or line["witness"].endswith(self.liar):
                yield "blamed an honest relay"
            if line["topic"] != self.topic or not set(_names(line)) & {*case.of.split()}:
                yield "called other messages withheld"

    def story(self) -> str:
        """Return the first lines in a few words each."""
        return ", ".join(map(_short, self.lines[:30])) or "nothing"


def _names(line: Json) -> list[str]:
    """Return the first messages of a gap, which may be enormous."""
    return [f"{line['lane']}{seq}" for seq in range(line["first"], line["last"] + 1)[:100]]


def _disorder(messages: Sequence[Json]) -> Iterator[str]:
    latest: dict[str, str] = {}
    for text in (each["text"] for each in messages if not each["late"]):
        if text < latest.get(text[0], ""):
            yield f"got {text} out of order, and not as late"
        latest[text[0]] = text


def _short(line: Json) -> str:
    if line["type"] in {"message", "receipt"}:
        return line["text"] + " late" * line.get("late", 0) + f"#{line.get('seq', '')}".rstrip("#")
    place = f"{line['lane']}{line['first']}-{line['last']}" if "first" in line else ""
    words = line["type"], place, line.get("reason"), line.get("text", "")[:90]
    return f"[{' '.join(filter(None, words))}]"
