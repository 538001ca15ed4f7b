"""Vectors of a reader's table: what it shows after some relays have said something."""

from collections.abc import Iterator

from luxrelay.base.parsing.wire import from_hex, to_hex
from luxrelay.bus import topic_namespace
from luxrelay.bus.records.pack import INDEX_BYTES
from luxrelay.bus.tables.keyed import key_hash
from luxrelay.bus.tables.view import TableMerge
from luxrelay.testing.cases.case import Case, Json

_TOPIC = topic_namespace("/freight/1/shipments")
_KEY = "crate-17"


def _order(time: int, index: int = 0) -> str:
    return to_hex(time.to_bytes(8) + bytes(60) + index.to_bytes(INDEX_BYTES))


def _record(relay: int, time: int, value: str | None, index: int = 0) -> Json:
    return {
        "do": "record",
        "relay": relay,
        "key": _KEY,
        "order": _order(time, index),
        "value": value,
    }


def _erased(relay: int, time: int) -> Json:
    name = to_hex(key_hash(_TOPIC, _KEY))
    return {"do": "erased", "relay": relay, "keyHash": name, "order": _order(time)}


def _step(what: str, relay: int, **more: str) -> Json:
    return {"do": what, "relay": relay, **more}


def _unwanted(relay: int, time: int) -> Json:
    return _record(relay, time, "other") | {"do": "unwanted"}


def _case(name: str, steps: list[Json], value: str | None = None, state: str = "") -> Case:
    expect = {
        "values": {} if value is None else {_KEY: value},
        "erased": [_KEY] * (state == "erased"),
        "overwritten": [_KEY] * (state == "overwritten"),
    }
    return Case(name, {"topicId": to_hex(_TOPIC), "relays": 2, "steps": steps}, expect)


def files() -> Iterator[tuple[str, list[Case]]]:
    """Yield the files."""
    own = [_step("answered", 0, firm="shipper"), _step("answered", 1, firm="shipper")]
    mixed = [own[0], _step("answered", 1, firm="carrier")]
    both = [_record(0, 5, "a"), _record(1, 5, "a")]
    others = [_unwanted(0, 6), _unwanted(1, 6)]
    again = [_record(0, 6, "repeat"), _step("restart", 0), _record(0, 5, "a")]
    yield (
        "valid-merges",
        [
            _case("a relay withholds the key", [*own, _record(1, 5, "a")], "a"),
            _case("the index decides", [_record(0, 5, "b", 256), _record(1, 5, "a", 1)], "b"),
            _case("a record after a deletion", [_record(0, 6, None), _record(1, 7, "c")], "c"),
            _case("all have erased", [*own, *both, _erased(0, 5), _erased(1, 5)], None, "erased"),
            _case(
                "the other relay is away",
                [*own, *both, _erased(0, 5), _step("failed", 1)],
                state="erased",
            ),
            _case("it returns", [*own, *both, _erased(0, 5), _step("failed", 1), own[1]], "a"),
            _case("a partner has a copy", [*mixed, _erased(0, 5), both[1]], state="erased"),
            _case("a record after an erasure", [*own, _erased(0, 5), _record(0, 6, "b")], "b"),
            _case("a relay begins again", again, "repeat"),
            _case("and is current", [*again, _step("complete", 0)], "a"),
            _case("another sender has overwritten it", [*both, *others], state="overwritten"),
            _case("only another sender is shown", others[:1], state="overwritten"),
            _case("it is written again", [*both, *others, _record(1, 7, "b")], "b"),
            _case(
                "the relay that has not seen that is away",
                [*own, *both, others[0], _step("failed", 1)],
                state="overwritten",
            ),
            _case(
                "the other sender's record is withdrawn",
                [others[0], _step("restart", 0), both[0], _step("complete", 0)],
                "a",
            ),
            _case("that record is erased", [others[0], _erased(0, 6)], state="erased"),
        ],
    )
    yield (
        "reject-merges",
        [
            _case("an older record comes later", [_record(0, 6, "b"), _record(0, 5, "a")], "b"),
            _case("a relay is stale", [_record(1, 6, "b"), _record(0, 5, "a")], "b"),
            _case("a relay has missed a deletion", [_record(0, 6, None), _record(1, 5, "a")]),
            _case("one relay claims an erasure", [*own, *both, _erased(0, 5)], "a"),
            _case("one relay shows another sender", [*own, *both, others[0]], "a"),
            _case("it does so for an erased key", [others[0], _erased(1, 5)], state="erased"),
            _case("a partner has erased", [*mixed, *both, _erased(1, 5), _step("failed", 0)], "a"),
        ],
    )


def answer(given: Json) -> Json:
    """Return the values after all steps, and the keys that are erased or not known."""
    merge = TableMerge[str | None](from_hex(given["topicId"]), given["relays"])
    for step in given["steps"]:
        relay, order = step["relay"], from_hex(step.get("order", ""))
        index, value = int.from_bytes(order[-INDEX_BYTES:]), step.get("value")
        records = {step.get("key"): (order[:-INDEX_BYTES], index, value is None, value)}
        match step["do"]:
            case "record":
                merge.add(relay, records)
            case "unwanted":
                merge.add_unwanted(relay, records)
            case "erased":
                merge.erase(relay, from_hex(step["keyHash"]), order)
            case "answered":
                merge.answered(relay, step["firm"])
            case "failed":
                merge.failed(relay)
            case "restart":
                merge.restart(relay)
            case _:
                merge.complete(relay)
    keys = sorted({step["key"] for step in given["steps"] if "key" in step})
    return {
        "values": {key: version[3] for key, version in merge.values.items()},
        "erased": list(filter(merge.is_erased, keys)),
        "overwritten": sorted(merge.overwritten),
    }
