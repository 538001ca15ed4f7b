"""The promises to a reader of history, checked against what it was told. Pure.

It asks for parts of a *room*, a topic that no longer changes, so each answer is known exactly. It
also asks for the newest page of a busy topic, which may lack a message no longer than the bound.
An error, or a page that says that it is incomplete, is no answer: the reader goes on waiting.
"""

from collections.abc import Iterator, Sequence

from .events import Event, Finding, of_kind, with_faults
from .progress import Wait, answers

PAGE = 20
"""The messages that a reader asks for."""
OLDEST = 5
"""The room's messages before the cursor that a reader is given."""


def check(history: Sequence[Event], room: Sequence[str]) -> Iterator[Finding]:
    """Yield the first wrong answer of each reader to each question; ``room`` has the words."""
    right = {
        "newest": (room[-PAGE:], True),
        "oldest": (room[:OLDEST], False),
        "last": (room[-PAGE:], None),
    }
    seen = set()
    for each in of_kind(history, "read"):
        question, words, more = each["question"], each["words"], each.fields.get("more")
        good = (words, more) == right[question] if question in right else len(words) == PAGE
        if not good and (each.who, question) not in seen:
            seen.add((each.who, question))
            what = f"{each.who} asked for {question} and got {len(words)} messages"
            what += f", {words[0]} to {words[-1]}" if words else ""
            yield Finding("history is never silently short", what, with_faults([each], history))


def waits(history: Sequence[Event], reader: str) -> Iterator[Wait]:
    """Yield the waits for answers, and for the oldest message that each busy page lacks."""
    yield from answers(history, reader, "history", "asked", "read")
    stamps = {each["word"]: each["stamp"] for each in reversed(of_kind(history, "delivered"))}
    receipts = [each for each in of_kind(history, "acknowledged") if each["word"] in stamps]
    asked = None
    for each in of_kind((x for x in history if x.who == reader), "asked", "read"):
        if each.kind == "asked":
            asked = each
        elif each["question"] == "busy" and each["words"]:
            newer = (x for x in receipts if stamps[x["word"]] > each["stamp"])
            lacking = next((x for x in newer if x["word"] not in each["words"]), None)
            if lacking and lacking.at < asked.at:
                yield Wait((reader,), "a message in a page", lacking, asked)
