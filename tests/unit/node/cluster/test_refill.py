"""When a relay's pass over its peers ends, in virtual time."""

from types import SimpleNamespace

import pytest
import trio
import trio.testing

from luxrelay.base.observers import Observers
from luxrelay.bus.model.fitness import Service
from luxrelay.errors import SyncUnreachableError
from luxrelay.node.cluster.link.table import LinkTable
from luxrelay.node.cluster.refill import Attempt, StartupRefill
from luxrelay.node.cluster.refill_steps import Sequences
from luxrelay.node.core.fitness.assessment import Assessor, Offers

PATIENCE_S, TTL_S = 10, 600


def watch(
    *steps,
    unheard=lambda: False,
    seconds=120,
    shown=lambda found: " ".join(x.text for x in found),
    **options,
):
    """Return the second in which the pass ended, and the warnings of each second."""
    refill = StartupRefill(
        needed=True, patience_s=PATIENCE_S, ttl_s=TTL_S, unheard=unheard, **options
    )
    for number, step in enumerate(steps):

        async def attempt(step=step):
            await trio.sleep(0.1)
            return step(trio.current_time())

        refill.add(f"things {number}", attempt)
    pending, warnings = [], []

    async def run():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(refill.keep)
            for _ in range(seconds):
                pending.append(any(each.failing for each in refill.pending()))
                warnings.append(shown(refill.warnings()))
                await trio.sleep(1)
            nursery.cancel_scope.cancel()

    trio.run(run, clock=trio.testing.MockClock(autojump_threshold=0))
    return sum(pending), warnings


def test_a_pass_with_nothing_missing_does_not_wait():
    assert watch(lambda _: Attempt(), lambda _: Attempt()) == (1, [""] * 120)


def test_a_step_is_not_given_up_while_it_progresses():
    ended, warnings = watch(lambda now: Attempt("some" if now < 60 else "", progressed=True))
    assert (ended, any(warnings)) == (61, False)


@pytest.mark.parametrize("lacking", [0, 5])
def test_late_traffic_after_a_links_comparison_does_not_prolong_the_wait_for_another_peer(lacking):
    table = LinkTable([b"restarted", b"not yet restarted"], b"new")
    link = table.link(b"restarted")
    link.linked = True

    def step(now):
        link.compared, link.lacking = now >= 30, lacking * (30 <= now < 50)
        link.note_brought(1)
        return Attempt("no answer")

    ended, _ = watch(step, unheard=table.is_refilling)
    assert ended == pytest.approx((50 if lacking else 30) + PATIENCE_S, abs=2)


def test_a_pass_with_a_deadline_ends_in_spite_of_progress():
    def step(now):
        return Attempt("some" if now < 50 else "", progressed=True)

    ended, warnings = watch(step, step, longest_s=20.5)
    assert (ended, bool(warnings[25]), warnings[-1]) == (21, True, "")


def test_a_peer_that_is_gone_costs_the_patience_once_and_a_warning_until_it_is_back():
    def step(now):
        return Attempt("no answer" if now < 50 else "")

    ended, warnings = watch(step, step, step)
    assert PATIENCE_S <= ended <= PATIENCE_S + 3
    assert "no answer" in warnings[49]
    assert not warnings[-1]


def test_what_nobody_has_is_not_waited_for_and_the_warning_expires_with_it():
    ended, warnings = watch(lambda _: Attempt("a hole", final=True), seconds=TTL_S + 2)
    assert (ended, "a hole" in warnings[TTL_S], warnings[-1]) == (1, True, "")


def test_patience_begins_when_the_first_peer_is_heard():
    ended, _ = watch(lambda _: Attempt("no answer"), unheard=lambda: trio.current_time() < 70)
    assert 69 + PATIENCE_S <= ended <= 72 + PATIENCE_S


def test_a_step_that_fails_becomes_a_warning():
    def step(_):
        raise SyncUnreachableError("it is busy")

    assert "things 0 cannot be fetched: it is busy" in watch(step)[1][-1]


@pytest.mark.parametrize("unserved", [True, False])
def test_history_is_impaired_until_some_peer_has_sent_all_its_messages(unserved):
    assessor = Assessor(has_peers=True)

    def step(now):
        return Attempt("no answer", unserved=unserved and now < 50)

    _, seen = watch(step, shown=lambda x: assessor.assess(x, Offers(), trio.current_time()))

    assert seen[49].ready
    assert list(seen[49].impaired) == [Service.HISTORY] * unserved
    assert not seen[-1].impaired


@pytest.mark.parametrize(
    ("empty", "stored", "by_link", "unserved"),
    [(1, 0, 0, 1), (1, 5, 0, 0), (1, 0, 5, 0), (0, 0, 0, 0)],
)
def test_an_empty_peer_does_not_fill_an_empty_relay(empty, stored, by_link, unserved):
    linked = SimpleNamespace(links=SimpleNamespace(brought=lambda: by_link))
    context = SimpleNamespace(parents=lambda: [None], linked=linked)
    loop = SimpleNamespace(ended=Observers())
    catch_up = SimpleNamespace(context=context, loop=loop)
    served = SimpleNamespace(peer="b", stored=stored, given_up=False)

    async def attempt():
        step = Sequences(catch_up, ["b", "c"], lambda: None, empty=bool(empty))
        loop.ended.notify({None: SimpleNamespace(holes_unlisted=0, peers=[served])})
        return await step.attempt(hurried=False)

    clock = trio.testing.MockClock(autojump_threshold=0)
    assert trio.run(attempt, clock=clock).unserved == unserved
