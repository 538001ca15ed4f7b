"""Questions to a relay's doors; each answer is held against the `Truth`."""

import io
import json
import random
from collections import Counter
from contextlib import redirect_stderr, redirect_stdout
from dataclasses import replace
from typing import Any, NamedTuple

from model_relays import PARENT, TOPIC, GrpcClient, Relay
from model_truth import Row, Truth, members

from luxrelay.bus import message_id
from luxrelay.cli.main import main
from luxrelay.client import Query
from luxrelay.errors import ClientRefusedError, SyncRemoteError


class Read(NamedTuple):
    """All pages of one query."""

    messages: list[tuple[bytes, bytes]]
    gaps: list[int]
    pages: int
    complete: bool
    """What the first page says."""


def outcome(*words: object) -> tuple[int, str, str]:
    """Return a command's exit code, its output and its errors."""
    with redirect_stdout(io.StringIO()) as out, redirect_stderr(io.StringIO()) as said:
        code = main([str(word) for word in words])
    return code, out.getvalue(), said.getvalue()


def command(*words: object) -> str:
    """Return what a command prints, which must succeed."""
    code, out, said = outcome(*words)
    assert code == 0, said
    return out


def any_query(lane: Any, truth: Truth, rng: random.Random) -> Query:
    """Return bounds inside, at and beyond the lane."""
    after = rng.choice([0, rng.randint(0, truth.latest[lane] + 1)])
    to = rng.choice([0, after + rng.randint(1, 9)])
    return Query(namespace_id=lane, after_seq=after, to_seq=to, limit=rng.choice([3, 8, 500, 500]))


def read_by_grpc(client: GrpcClient, query: Query) -> Read:
    """Return the pages of SyncNamespace."""
    bounds = query.namespace_id, query.after_seq, query.to_seq
    pages = list(client.iter_pages(*bounds, page_messages=query.limit))
    return Read(
        [(each.header, each.blob) for page in pages for each in page.messages],
        members(gap for page in pages for gap in page.status.gaps),
        len(pages),
        pages[0].status.complete,
    )


def read_by_http(relay: Relay, query: Query) -> Read:
    """Return the pages of the gateway."""
    pages = [relay.http.page(query)]
    while pages[-1].has_more:
        pages.append(relay.http.page(replace(query, cursor=pages[-1].next_cursor)))
    return Read(
        [(each.header.encode(), each.blob) for page in pages for each in page.messages],
        members(gap for page in pages for gap in page.gaps),
        len(pages),
        pages[0].complete,
    )


def check_read(read: Read, query: Query, served: dict[int, Row], latest: int) -> None:
    """Exactly what is served; every hole behind the earliest message is a gap, once."""
    asked = range(query.after_seq + 1, min(query.to_seq or latest, latest) + 1)
    rows = [served[seq] for seq in asked if seq in served]
    assert read.messages == [(row.header.encode(), row.blob) for row in rows], f"rows of {query}"
    holes = {seq for seq in asked if seq not in served}
    inner = {seq for seq in holes if seq > min(served, default=latest)}
    assert read.gaps == sorted(set(read.gaps)), f"gaps {read.gaps} of {query}"
    assert inner <= set(read.gaps) <= holes, f"gaps {read.gaps}, holes {holes} of {query}"
    assert read.complete == (not holes and read.pages == 1), f"complete of {query}"


def check_pages(relay: Relay, truth: Truth, lane: Any, rng: random.Random) -> None:
    """Pages over gRPC and HTTP are true and equal; so are messages by id."""
    query, served = any_query(lane, truth, rng), truth.served(lane, relay.now_ms)
    one, other = read_by_grpc(relay.grpc, query), read_by_http(relay, query)
    check_read(one, query, served, truth.latest[lane])
    assert one == other, f"gRPC {one[1:]} and HTTP {other[1:]} of {query}"
    seqs = range(query.after_seq + 1, query.after_seq + 5)
    found, _ = relay.grpc.get_messages([message_id(lane, seq) for seq in seqs])
    wanted = [served[seq].header.encode() for seq in seqs if seq in served]
    assert [each.header for each in found] == wanted, f"messages by id, {seqs}"


def true_heads(truth: Truth) -> dict[bytes, tuple[int, ...]]:
    """Return earliest, contiguous and latest sequence, and messages, by lane."""
    found = {}
    for lane, latest in truth.latest.items():
        seqs = list(truth.served(lane, 0))
        found[lane] = min(seqs, default=0), truth.contiguous(lane), latest, len(seqs)
    return found


def check_heads(relay: Relay, truth: Truth, lane: Any) -> None:
    """Heads, what is held, and gaps count rows."""
    wanted = true_heads(truth)
    for heads in (relay.grpc.list_heads(PARENT), relay.http.heads(PARENT)):
        said = {
            h.namespace_id: (h.earliest_seq, h.contiguous_seq, h.latest_seq, h.messages)
            for h in heads
            if h.latest_seq
        }
        assert said == wanted, f"heads {sorted(said.values())}, not {sorted(wanted.values())}"
    held = {(h.namespace_id, s) for h in relay.grpc.list_held(PARENT) for s in members(h.spans)}
    assert held == truth.rows.keys(), f"held: {sorted(s for _, s in held ^ truth.rows.keys())}"
    rows = truth.served(lane, 0)
    span = range(min([*rows, truth.floor[lane] + 1]), truth.latest[lane] + 1)
    gaps = members(relay.http.gaps(lane))
    assert gaps == [seq for seq in span if seq not in rows], f"gaps {gaps} beside {list(rows)}"


def check_receipts(relay: Relay, truth: Truth, rng: random.Random, seen: Counter[str]) -> None:
    """An acknowledged message is here, or its receipt says how it went."""
    digests = rng.sample(list(truth.receipts), min(6, len(truth.receipts)))
    if not digests:
        return
    for receipt in [*relay.grpc.get_receipts(digests), relay.http.receipt(digests[0])]:
        row = truth.receipts[receipt.digest]
        fate, winner = truth.fate(row, relay.now_ms)
        said = receipt.fate, receipt.superseded_by, receipt.stored
        assert said == (fate, winner, fate == "stored"), f"receipt {receipt.fate}, not {fate}"
        if winner:
            free = truth.latest[row.header.namespace_id] + 1
            assert receipt.expected_seq == free, "the loser is told a sequence that is taken"
        seen[f"receipts {fate}"] += 1


def check_cursor(relay: Relay, lane: Any, other: Any) -> bool:
    """A lane's cursor is refused for another lane; return whether there was one."""
    cursor = relay.grpc.sync_page(lane, max_messages=1).status.next_cursor
    for ask in (
        lambda: relay.grpc.sync_page(other, max_messages=1, cursor=cursor),
        lambda: relay.http.page(Query(namespace_id=other, cursor=cursor.hex())),
    ):
        try:
            said = ask() and ""
        except (SyncRemoteError, ClientRefusedError) as error:
            said = str(error)
        assert ("bad cursor" in said) == bool(cursor), "the cursor of another lane is taken"
    return bool(cursor)


def check_commands(relay: Relay, truth: Truth, lane: bytes) -> None:
    """``luxrelay head`` and ``query`` say the same."""
    where = "--relay", relay.runtime.sync, "--json"
    names = "earliestSeq", "contiguousSeq", "latestSeq", "messages"
    heads = json.loads(command("head", "--topic", TOPIC, *where))
    said = {bytes.fromhex(h["namespaceId"][2:]): tuple(h[name] for name in names) for h in heads}
    assert said == true_heads(truth), "heads of the command"
    code, out, errors = outcome("query", "--namespace", lane.hex(), "--limit", 500, *where)
    assert out, errors
    page = json.loads(out)
    gaps = members((each["first"], each["last"]) for each in page["gaps"])
    assert gaps == read_by_grpc(relay.grpc, Query(namespace_id=lane, limit=500)).gaps, "its gaps"
    assert code == bool(gaps), f"exit code {code} of a query with the gaps {gaps}"
    served = list(truth.served(lane, relay.now_ms))
    assert [each["header"]["seq"] for each in page["messages"]] == served, "messages of the command"
    assert page["complete"] == (len(served) == truth.latest[lane]), "complete of the command"
