"""The short form of the nightly `model`, and the shrunk histories that once had a difference."""

from collections import Counter
from functools import cache

import pytest
from model_histories import History, history_of, run

from luxrelay.bus.rules.semantics import SYNC_RULES
from luxrelay.node.core.commit.lanes import RuleTable

pytestmark = pytest.mark.slow
FOUND = {
    "a loser is fetched once": (
        "refusing roomy roomy",
        (
            "publish 1 0 1, publish 1 0 8, publish 0 0 8, set_clock 2 0 2400, publish 2 0 3, "
            "ask_head 0 0 1, publish 1 0 8"
        ),
    ),
    "a power cut takes no deletion back": (
        "roomy roomy",
        "publish_unheard 0 0 2, publish 0 0 1, wait 0 0 3700, expire 1 0 0, crash 1 0 0",
    ),
    "an expired message is not called stored": (
        "roomy roomy",
        "publish 0 0 1, wait 0 0 3700, publish_again 0 0 1",
    ),
    "a receipt given during the start is followed": (
        "roomy roomy",
        "publish 0 0 1, stop 0 0 0, publish_again 0 0 1",
    ),
    "nothing moves between a hole and one above the head": (
        "roomy roomy roomy roomy",
        (
            "set_clock 0 0 -2400, set_clock 2 0 7200, publish 2 0 1, publish_unheard 0 0 8, "
            "publish 0 0 8, publish 2 0 2, wait 1 0 1800, ask_head 3 0 0, publish 0 0 8, "
            "publish 1 0 8"
        ),
    ),
    "a filled gap brings nothing twice": (
        "roomy evicting roomy roomy",
        (
            "publish_unheard 1 0 2, publish 2 0 8, partition 2 0 1, publish_unheard 0 0 2, "
            "publish 1 0 1, partition 1 0 1, catch_up 2 0 0, subscribe 1 0 1, publish 0 0 3, "
            "ask_head 2 0 1, publish 2 0 8, publish_unheard 0 0 2"
        ),
    ),
    "messages before a hole in an emptied lane are served": (
        "roomy refusing evicting",
        (
            "subscribe 1 0 1, publish_unheard 0 1 8, catch_up 1 0 0, publish 0 1 2, publish 2 0 1, "
            "publish 0 1 2, publish_unheard 1 1 2, publish 0 0 8, wait 2 0 3615, publish 0 1 2, "
            "publish 2 0 1, ask_head 1 0 0, expire 0 0 0, publish 0 0 3"
        ),
    ),
    "a late message that is evicted before it is read ends the reading": (
        "roomy evicting evicting roomy",
        (
            "publish 1 2 2, subscribe 1 2 1, publish_unheard 0 1 1, publish_unheard 3 1 1, "
            "publish 3 1 2, publish 2 1 3, publish 2 0 8, publish 2 2 3, publish_unheard 0 1 2, "
            "catch_up 1 2 0"
        ),
    ),
    "a loser that outlives its winner is fetched": (
        "evicting roomy roomy roomy",
        (
            "publish 3 0 8, publish_unheard 3 0 3, wait 3 0 1200, ask_head 2 0 1, wait 2 0 1200, "
            "publish_unheard 2 0 8, wait 0 0 800, reconcile 3 0 0, wait 2 0 400"
        ),
    ),
    "a message is not repeated when it loses its slot after a resume": (
        "roomy roomy",
        (
            "publish_unheard 0 0 8, ask_head 1 0 0, publish_unheard 1 0 8, subscribe 0 0 0, "
            "subscribe 1 0 1, subscribe 0 0 0, subscribe 1 0 1"
        ),
    ),
    "a relay that has just started answers a query with gaps": (
        "roomy roomy",
        "publish_unheard 0 0 1, publish 0 0 1, stop 1 0 0, run_commands 1 0 0",
    ),
}
"""Stores, and steps with relay, lane and value."""


def _history(stores: str, text: str) -> History:
    steps = [(kind, *map(int, rest)) for kind, *rest in map(str.split, text.split(","))]
    return History(stores.split(), steps)


@cache
def _seen(seed: int) -> Counter[str]:
    """Run a history in which relays postpone messages from the future, as for unlisted peers."""
    postponing = RuleTable(SYNC_RULES, live=False, vouched=True)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("luxrelay.node.core.commit.validate.PEER_HISTORY", postponing)
        return run(history_of(seed, 100))


@pytest.mark.parametrize("seed", [0, 9, 244])
def test_history_in_which_peers_take_messages_from_the_future(seed: int) -> None:
    """As configured peers do (H14); the nightly histories are of this kind."""
    assert run(history_of(seed, 100))["publish ok"]


@pytest.mark.parametrize("seed", [*range(9), 13, 15, 244])
def test_history(seed: int) -> None:
    """Every answer matches the model after every step; mutants name the seeds that find them."""
    assert _seen(seed)["publish ok"]


@pytest.mark.regression
@pytest.mark.parametrize("name", FOUND)
def test_what_the_model_once_found(name: str) -> None:
    """Each is a fault that was mended."""
    assert run(_history(*FOUND[name]))["publish ok"]


def test_subscribers_hear_of_displaced_messages() -> None:
    """Two relays deliver different messages in eight slots; random histories rarely do."""
    steps = (
        "subscribe 0 0 0, subscribe 1 0 1, publish_unheard 0 0 8, ask_head 1 0 0, "
        "publish_unheard 1 0 8"
    )
    seen = run(_history("roomy roomy", steps))
    assert seen["told displaced"] == 8
    assert seen["told drops"], "the winners exceed the queue of late messages"


@pytest.mark.parametrize(
    ("steps", "verdicts"),
    [
        pytest.param(
            "publish_unheard 0 0 2, ask_head 1 0 0, publish 0 0 3",
            {"ok": 2, "contention": 2, "sequence_gap": 1},
            id="behind a lost slot",
        ),
        pytest.param(
            "publish_unheard 1 0 1, wait 0 0 400, publish_unheard 1 0 1, publish_again 0 0 2",
            {"ok": 2, "timestamp_invalid": 1, "sequence_gap": 1},
            id="behind a refused timestamp",
        ),
        pytest.param(
            "publish_unheard 0 0 1, ask_head 1 0 0, publish 0 0 1, wait 0 0 1, "
            "publish_again 0 0 1, ask_head 0 0 0, publish 0 0 2",
            {"ok": 1, "contention": 2, "rate_limited": 2},
            id="in another's turn",
        ),
    ],
)
def test_what_keeps_the_order_of_a_shared_key(steps: str, verdicts: dict[str, int]) -> None:
    """Random histories rarely reach these refusals."""
    seen = run(_history("roomy roomy", steps))
    published = {k.removeprefix("publish "): n for k, n in seen.items() if k.startswith("publish ")}
    assert published == verdicts


def test_histories_reach_what_the_model_is_for() -> None:
    """A model in which nothing is lost finds nothing."""
    seen = sum(map(_seen, (0, 1, 3, 5, 8, 244)), Counter[str]())
    fates = {f"receipts {fate}" for fate in ("stored", "superseded", "expired", "evicted")}
    steps = {"crashes", "restores", "archived", "expired", "evicted", "heads withheld"}
    losses = {"stores lost", "rows lost to an older copy"}
    events = {f"told {event}" for event in ("gaps", "ends", "signed again")}
    assert fates | steps | losses | events | {"late messages"} <= seen.keys()
