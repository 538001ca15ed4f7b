"""The choice of a group's coordinator, among relays in virtual time."""

from collections import defaultdict, deque
from itertools import combinations, count, pairwise
from random import Random

import pytest

from luxrelay.node.core.groups.coordination import election
from luxrelay.node.core.groups.coordination.election import (
    AGREE_S,
    ALONE_S,
    IDLE_S,
    IMPAIRED_S,
    PATH_MAX,
    PAUSE_S,
    RELINK_S,
    Attendance,
    Candidacy,
    Condition,
    Election,
    GroupRoute,
)

KEY = "/jobs", "workers"
TICK_S = 0.25
SHAPES = {
    "two": ["ab"],
    "three": ["ab", "bc", "ac"],
    "chain": ["ab", "bc", "cd"],
    "star": ["ab", "ac", "ad"],
    "ring": ["ab", "bc", "cd", "de", "ea"],
    "five": ["".join(each) for each in combinations("abcde", 2)],
}


class Relays:
    """Each direction of a link keeps its order; everything else happens in random order."""

    def __init__(self, pairs, seed=0):
        self.now, self.rng = 0.0, Random(seed)
        self.pairs, self.names = pairs, sorted(set("".join(pairs)))
        self.cores, self.frozen, self.flushes = {}, set(), []
        self.conditions = defaultdict(lambda: Condition.FIT)
        self.wires = {}
        """What is under way, by sender and receiver."""
        self.finished = {name: set() for name in self.names}
        for name in self.names:
            self.start(name)
        self.link(*pairs)
        self.run(1)

    def start(self, name):
        listed = sum(name in each for each in self.pairs)
        self.cores[name] = Election(name.encode(), listed, self.now, self.rng.randrange(100))

    def of(self, name):
        return [each for each in self.pairs if name in each]

    def link(self, *pairs):
        for sender, receiver in (*pairs, *(each[::-1] for each in pairs)):
            self.wires[sender, receiver] = deque([self.cores[sender].routes()])

    def cut(self, *pairs):
        for sender, receiver in (*pairs, *(each[::-1] for each in pairs)):
            del self.wires[sender, receiver]
            if receiver not in self.frozen:
                self.tell(receiver, Election.lose, sender.encode())

    def tell(self, name, method, *arguments, **more):
        method(self.cores[name], *arguments, self.now, **more)
        routes, flushes = self.cores[name].drain()
        self.flushes += [(name, each) for each in flushes]
        for (sender, _), wire in self.wires.items():
            if routes and sender == name:
                wire.append(routes)

    def join(self, *names):
        for name in names:
            self.tell(name, Election.attend, KEY, Attendance(clients=1))

    def step(self):
        """Let one thing happen; return whether anything could."""
        wires = [x for x, wire in self.wires.items() if wire and x[1] not in self.frozen]
        if not (possible := [*wires, *self.flushes]):
            return False
        if (chosen := self.rng.choice(possible)) in self.flushes:
            self.flushes.remove(chosen)
            name, flush = chosen
            self.finished[flush.peer.decode()] |= self.finished[name]
            self.tell(name, Election.flushed, flush)
        else:
            routes = self.wires[chosen].popleft()
            self.tell(chosen[1], Election.hear, chosen[0].encode(), routes.items())
        return True

    def settle(self):
        for steps in count():
            assert steps < 10_000
            if not self.step():
                return

    def run(self, seconds):
        for _ in range(round(seconds / TICK_S)):
            self.settle()
            self.now += TICK_S
            for name in sorted(self.cores.keys() - self.frozen):
                self.tell(name, Election.wake, self.conditions[name])
        self.settle()

    def serving(self):
        """Return the relays that would hand out a job now."""
        cores = self.cores.items()
        return "".join(name for name, x in cores if x.route(KEY) and x.may_deliver(KEY, self.now))

    def followed(self):
        """Return the relay at which the members of each would arrive."""
        ends = ""
        for name in self.names:
            for _ in range(PATH_MAX):
                name = (self.cores[name].route(KEY).next_hop or name.encode()).decode()  # noqa: PLW2901
            ends += name
        return ends


def coordinated_by_a(shape="three"):
    relays = Relays(SHAPES[shape])
    relays.join("a")
    relays.run(1)
    relays.join(*relays.names)
    relays.run(1)
    assert set(relays.followed()) == {relays.serving()} == {"a"}
    return relays


@pytest.mark.parametrize("shape", SHAPES)
def test_of_simultaneous_joins_one_serves_and_knows_what_all_have_finished(shape):
    for seed in range(60):
        relays, served = Relays(SHAPES[shape], seed), set()
        relays.finished = {name: {name} for name in relays.names}
        waiting = relays.rng.sample(relays.names, relays.rng.randint(2, len(relays.names)))
        while waiting or relays.step():
            if waiting and (relays.rng.random() < 0.4 or not relays.step()):
                relays.join(waiting.pop())
            served.update(relays.serving())
            assert all(relays.finished[name] == set(relays.names) for name in served), seed
        assert len(served) == 1, seed
        assert set(relays.followed()) == served


@pytest.mark.parametrize("shape", ["two", "three", "five"])
def test_a_killed_coordinator_is_replaced_and_takes_nothing_back(shape):
    relays = coordinated_by_a(shape)
    relays.frozen.add("a")
    relays.cut(*relays.of("a"))
    relays.run(RELINK_S)
    (successor,) = relays.serving()

    relays.frozen.clear()
    relays.start("a")
    relays.join("a")
    relays.run(ALONE_S - 1)
    assert relays.serving() == successor
    relays.link(*relays.of("a"))
    relays.run(AGREE_S)
    assert set(relays.followed()) == {relays.serving()} == {successor}


@pytest.mark.parametrize("shape", ["two", "three"])
def test_a_thawed_coordinator_hands_out_nothing(shape):
    relays = coordinated_by_a(shape)
    relays.frozen.add("a")
    relays.run(4)
    relays.cut(*relays.of("a"))
    relays.run(RELINK_S)
    relays.frozen.clear()
    (successor,) = relays.serving()

    relays.run(1)  # it has not noticed yet that its links have ended
    assert relays.serving() == successor
    for peer in relays.names[1:]:
        relays.tell("a", Election.lose, peer.encode())
    relays.run(3)
    assert relays.serving() == successor
    relays.link(*relays.of("a"))
    relays.run(AGREE_S)
    assert set(relays.followed()) == {relays.serving()} == {successor}


def test_a_coordinator_that_has_paused_briefly_goes_on_once_its_peers_agree():
    relays = coordinated_by_a()
    relays.frozen.add("a")
    relays.run(PAUSE_S)
    assert not relays.serving()
    relays.frozen.clear()
    relays.run(TICK_S)
    assert relays.serving() == "a"


@pytest.mark.parametrize("isolated", "ab")
def test_when_a_partition_heals_the_larger_side_keeps_the_group(isolated):
    relays = coordinated_by_a()
    relays.cut(*relays.of(isolated))
    relays.run(ALONE_S)
    (other,) = set(relays.serving()) - {isolated}
    assert isolated in relays.serving()
    assert [name for name, x in relays.cores.items() if x.is_outnumbered] == [isolated]

    relays.link(*relays.of(isolated))
    relays.run(1)
    assert set(relays.followed()) == {relays.serving()} == {other}


def test_one_lost_link_changes_only_a_route():
    relays = coordinated_by_a()
    relays.cut("ab")
    relays.run(AGREE_S)
    assert (relays.serving(), relays.cores["b"].route(KEY).path) == ("a", (b"c", b"a"))


def test_a_stream_that_is_reset_splits_nothing():
    relays = coordinated_by_a("two")
    relays.run(ALONE_S)
    relays.cut("ab")
    relays.run(RELINK_S / 2)
    assert relays.serving() == "a"


def test_the_role_outlasts_the_last_member_and_then_leaves_no_trace():
    relays = Relays(SHAPES["three"])
    for attendance in (Attendance(1, 1), Attendance(0, 1), Attendance(0, 0)):
        relays.tell("a", Election.attend, KEY, attendance)
        relays.run(IDLE_S - 1)
        assert relays.serving() == "a"
    relays.run(2)
    assert not any(each._contests for each in relays.cores.values())


@pytest.mark.parametrize(
    ("condition", "after_s"), [(Condition.REFUSING, 0), (Condition.IMPAIRED, IMPAIRED_S)]
)
def test_an_unfit_coordinator_is_replaced_for_good(condition, after_s):
    relays = coordinated_by_a()
    relays.conditions["a"] = condition
    relays.run(after_s)
    assert relays.serving() == "a"
    relays.run(1)
    (successor,) = relays.serving()
    relays.conditions.clear()
    relays.run(AGREE_S)
    assert relays.serving() == successor != "a"


def test_a_coordinator_stays_if_all_are_impaired_and_goes_if_it_cannot_read():
    relays = coordinated_by_a()
    relays.conditions = defaultdict(lambda: Condition.IMPAIRED)
    relays.run(AGREE_S)
    assert relays.serving() == "a"
    relays.tell("a", Election.attend, KEY, Attendance(1, 1, able=False))
    relays.run(TICK_S)
    assert relays.serving() in {"b", "c"}


def test_nobody_waits_for_a_peer_that_declines_and_not_long_for_one_that_never_agrees():
    relays = Relays(SHAPES["two"])
    relays.frozen.add("b")
    relays.join("a")
    relays.run(AGREE_S - 1)
    assert not relays.serving()
    relays.run(1)
    assert relays.serving() == "a"

    relays.start("a")
    relays.tell("a", Election.lose, b"b", declines=True)
    relays.join("a")
    assert relays.serving() == "a"
    assert not relays.cores["a"].is_outnumbered


@pytest.mark.parametrize("shape", SHAPES)
def test_after_any_faults_the_group_becomes_one(shape):
    for seed in range(15):
        relays = Relays(SHAPES[shape], seed)
        relays.join(*relays.names)
        for _ in range(30):
            pair = relays.rng.choice(relays.pairs)
            (relays.cut if tuple(pair) in relays.wires else relays.link)(pair)
            relays.conditions[pair[0]] = relays.rng.choice(list(Condition))
            relays.run(relays.rng.choice([0, 0, 1, 4]))
        relays.conditions.clear()
        relays.link(*(each for each in relays.pairs if tuple(each) not in relays.wires))
        relays.run(1)
        assert set(relays.followed()) == {relays.serving()}, seed


def test_routes_have_limits(monkeypatch):
    relays = Relays(["".join(each) for each in pairwise("abcdefgh")])
    relays.join("a")
    relays.run(AGREE_S)
    assert sum(bool(each.route(KEY)) for each in relays.cores.values()) == 1 + PATH_MAX

    monkeypatch.setattr(election, "ROUTES_MAX", 2)
    core = Election(b"a", 1, 0.0, 0)
    core.hear(b"b", [((topic, "g"), GroupRoute(Candidacy(b"b", 1))) for topic in "xyz"], 0.0)
    assert len(core.routes()) == 2


def test_a_relay_that_keeps_jobs_takes_the_group_from_one_that_has_deleted_them():
    relays = coordinated_by_a()
    relays.tell("a", Election.attend, KEY, Attendance(clients=1, lacks_jobs=True))
    relays.tell("b", Election.attend, KEY, Attendance(clients=1, lacks_jobs=True))
    relays.tell("c", Election.attend, KEY, Attendance())
    relays.run(2)
    assert relays.serving() == "a"
    relays.tell("c", Election.attend, KEY, Attendance(keeps_jobs=True))
    relays.run(2)
    assert set(relays.followed()) == {relays.serving()} == {"c"}
