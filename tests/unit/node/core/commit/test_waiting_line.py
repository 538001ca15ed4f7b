"""Admission by delay, in simulated time."""

import heapq
from collections import Counter, defaultdict
from itertools import count, pairwise

import pytest

from luxrelay.node.core.commit import waiting_line
from luxrelay.node.core.commit.waiting_line import LineEntry, LineLimits, WaitingLine

LIMITS = LineLimits(batch_bytes=100, requests_max=4096, bytes_max=10**6, wait_s=1.5)


def waiting(name, size_bytes=100, since=0.0, **more):
    """Return a request of the caller and the connection that its name begins with."""
    return LineEntry(name, name[0], name[1], size_bytes, since, **more)


def names(requests):
    return [each.request for each in requests]


def drained(line):
    found = []
    while line.waiting:
        found += names(line.take(0.0)[0])
    return found


def simulate(sizes, *, reconnect=lambda _: False, seconds=120.0):
    """Let clients send without pause to a relay that commits 400 bytes a second.

    Return when each was served, the count of refusals, and the longest wait in the line.
    """
    line, served, refusals, longest_s = WaitingLine(LIMITS), defaultdict(list), 0, 0.0
    due, now, numbers = [(0.0, x) for x in range(len(sizes))], 0.0, count(len(sizes))
    while now < seconds:
        while due and due[0][0] <= now:
            at, client = heapq.heappop(due)
            connection = next(numbers) if reconnect(client) else client
            assert not line.add(LineEntry(client, "token", connection, sizes[client], at))
        taken, refused = line.take(now)
        longest_s = max([longest_s, *(now - each.since for each in taken + refused)])
        refusals += len(refused)
        for each in refused:
            heapq.heappush(due, (now + line.retry_after_ms / 1000, each.request))
        now += sum(each.size_bytes for each in taken) / 400 or 0.25
        for each in taken:
            served[each.request].append(now)
            heapq.heappush(due, (now + 0.01, each.request))
    return served, refusals, longest_s


@pytest.mark.parametrize("clients", [4, 12, 40])
def test_overload_keeps_the_rate_and_every_client_gets_on(clients):
    served, refusals, longest_s = simulate([100] * clients)
    total, round_s = sum(map(len, served.values())), clients / 4
    assert total >= 0.98 * 4 * 120
    assert longest_s <= LIMITS.wait_s + 0.25
    assert refusals <= (4 * total if clients > 4 else 0)
    assert len(served) == clients
    assert max(b - a for x in served.values() for a, b in pairwise([0, *x])) <= 2 * round_s + 1


def test_clients_that_connect_for_each_request_do_not_starve_the_others():
    served, _, _ = simulate([100] * 20, reconnect=lambda client: client >= 2)
    assert min(len(served[client]) for client in (0, 1)) >= 120 * 4 / 20


def test_callers_take_turns_and_then_their_connections():
    line = WaitingLine(LIMITS)
    for name in ("a1x", "a1y", "a1z", "a2x", "b1x", "b1y"):
        line.add(waiting(name))
    order = drained(line)
    assert {*order[:4]} == {"a1x", "a2x", "b1x", "b1y"}
    assert order[4:] == ["a1y", "a1z"]


def test_turns_are_by_bytes():
    line = WaitingLine(LIMITS)
    for name, size_bytes in [("a1", 400)] * 10 + [("a2", 100)] * 40:
        line.add(waiting(name, size_bytes))
    assert Counter(drained(line)[:25]) == {"a1": 5, "a2": 20}


def test_a_pause_of_the_disk_refuses_nothing_that_fits_into_the_next_group():
    line = WaitingLine(LIMITS)
    for name in ("a1", "a2", "a3"):
        line.add(waiting(name, 50))
    assert list(map(names, line.take(9.0))) == [["a1", "a2"], ["a3"]]


@pytest.mark.parametrize("limits", [{"requests_max": 3}, {"bytes_max": 350}])
def test_a_full_line_refuses_the_last_request_of_the_caller_with_the_most(limits):
    line = WaitingLine(LIMITS._replace(**limits))
    refused = [names(line.add(waiting(name))) for name in ("a1x", "a1y", "a1z", "a1w", "b1x")]
    assert refused == [[], [], [], ["a1w"], ["a1z"]]
    assert drained(line) == ["a1x", "b1x", "a1y"]


def test_one_request_always_fits():
    assert not WaitingLine(LIMITS._replace(bytes_max=10)).add(waiting("a1"))


def test_requests_for_replicas_can_be_passed_over():
    line = WaitingLine(LIMITS)
    line.add(waiting("a1", 10, replicated=True))
    line.add(waiting("a2", 10))
    assert list(map(names, line.take(1.0, replicated=False))) == [["a2"], []]
    assert list(map(names, line.take(2.0, replicated=False))) == [[], ["a1"]]


def test_the_tags_are_bounded(monkeypatch):
    monkeypatch.setattr(waiting_line, "SHARES_MAX", 10)
    line = WaitingLine(LIMITS)
    for number in range(100):
        line.add(LineEntry("", "token", number, 100, 0.0))
        if number % 2:
            drained(line)
    assert len(line._root.parts["token"].parts) <= 12
