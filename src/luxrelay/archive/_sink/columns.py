"""Which columns of a frame become topic and payload."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Final

from pyspark.sql.types import BinaryType, DataType, StringType, StructType

from luxrelay.archive._sink.options import refusal

_OF_KAFKA: Final = {
    "key": "put it into the payload, repartition by it to keep its order, and drop it",
    "headers": "put them into the payload, and drop the column",
}
"""Columns that Kafka's sink writes; ignoring them would lose data without a word."""


@dataclass(frozen=True, slots=True)
class Columns:
    """Where a row has its message."""

    payload: int
    topic: int | str
    """The place of the column, or the topic of all rows."""

    @classmethod
    def of(cls, schema: StructType, topic: str | None) -> Columns:
        """Return the columns of a frame; the option ``topic`` wins over a column, as in Kafka's.

        Raises:
            ArchiveArgumentError: a column is missing, ambiguous or of another type.

        """
        for field in schema:
            if hint := _OF_KAFKA.get(field.name.lower()):
                raise refusal(f"a message has no place for the column {field.name!r}", hint)
        payload = _place(schema, ("payload", "value"), (StringType, BinaryType))
        if payload is None:
            hint = "select one, for example to_json(struct(*)) AS payload"
            raise refusal("the rows have no column payload", hint)
        named = topic or _place(schema, ("topic",), (StringType,))
        if named is None:
            raise refusal("no topic is given", "give the option topic, or a column topic")
        return cls(payload, named)

    def messages(self, rows: Iterable[Sequence[Any]]) -> Iterator[tuple[str, bytes | str]]:
        """Yield topic and payload of each row.

        Raises:
            ArchiveArgumentError: one of them is null, or the topic is empty.

        """
        for row in rows:
            topic = self.topic if isinstance(self.topic, str) else row[self.topic]
            payload = row[self.payload]
            if not topic:
                raise refusal("a row's topic is null or empty", "filter such rows out")
            if payload is None:
                raise refusal("a row's payload is null", "filter such rows out, or use coalesce")
            yield topic, payload


def _place(
    schema: StructType, names: tuple[str, ...], types: tuple[type[DataType], ...]
) -> int | None:
    found = [(place, each) for place, each in enumerate(schema) if each.name.lower() in names]
    if not found:
        return None
    if len(found) > 1:
        both = " and ".join(repr(each.name) for _, each in found)
        raise refusal(f"the columns {both} could each be the {names[0]}", "select one")
    place, field = found[0]
    if not isinstance(field.dataType, types):
        wanted = " or ".join(kind.typeName() for kind in types)
        what = f"column {field.name!r} is {field.dataType.simpleString()[:80]}, not {wanted}"
        raise refusal(what, "cast it, or use to_json")
    return place
