"""What the dashboard lists under "Needs attention". Pure.

The relay's health checks come first. The dashboard adds what it sees in the counters, and leaves
out whatever is only another sign of a trouble that is already listed.
"""

from collections.abc import Iterator, Mapping
from typing import Any, Final, NamedTuple

ALONE_S: Final = 60
"""Uptime after which a relay that expects peers should have one."""
FULL_SHARE: Final = 0.9

_NO_PEERS: Final = {"cut-off", "no-peer"}
_CATCHING_UP: Final = {"refill", "unfilled", "catch-up", "behind-peers"}
_EXPLAINED_BY: Final = {
    "no-peer": {"cut-off"},
    "refill": {"cut-off"},
    "unfilled": {"cut-off", "refill"},
    "catch-up": {"cut-off", "refill"},
    "catch-up-incomplete": _NO_PEERS | _CATCHING_UP,
    "missing": _CATCHING_UP,
    "clock-jump": {"clock", "clock-off"},
    "refused-timestamp_invalid": {"clock"},
    "store-nearly-full": {"evicting", "refused-store_full"},
    "store-refused": {"refused-store_full", "disk-full"},
    "refused-store_full": {"disk-full"},
}
"""A trouble is left out beside any of those that it maps to."""


class Trouble(NamedTuple):
    """One entry in the dashboard's list of problems."""

    name: str
    """That of its health check, if it has one."""
    text: str
    remedy: str = ""
    failing: bool = False
    """The relay is not ready because of it."""


def troubles(health: Mapping[str, Any], state: Mapping[str, Any]) -> list[Trouble]:
    """Return the list, given the document of ``/healthz`` and the dashboard's state."""
    found = [*_of_health(health), *_of_peers(health, state), *_of_store(state)]
    names, distinct = {each.name for each in found}, dict[str, Trouble]()
    for each in found:
        if names.isdisjoint(_EXPLAINED_BY.get(each.name, ())):
            distinct.setdefault(each.text, each)  # a warning may repeat a check word for word
    return list(distinct.values())


def _of_health(health: Mapping[str, Any]) -> Iterator[Trouble]:
    for each in health.get("problems", ()):
        yield Trouble(each["check"], each["text"], each["remedy"], each["failing"])
    for text in health.get("warnings", ()):
        yield Trouble("clock-off" if text == health.get("clock_text") else "network", text)
    in_warnings = {each["reason"] for each in health.get("refused", ())}
    for each in health.get("reasons", ()):
        is_client = each["door"] == "publish"
        if is_client or each["code"] not in in_warnings:
            whose = "clients" if is_client else "peers"
            text = f"{_messages(each['count'])} from {whose} refused in the last minute"
            yield Trouble(f"refused-{each['code']}", f"{text}: {each['last']}")


def _of_peers(health: Mapping[str, Any], state: Mapping[str, Any]) -> Iterator[Trouble]:
    expects_peers = health.get("quiet_s") is not None
    alone = expects_peers and not state["net"]["connected"] and not health.get("foreign")
    if alone and state["uptimeS"] > ALONE_S:
        yield Trouble("no-peer", "no peer is connected", "start the peers, or check the network")
    if state["catchUp"].get("runs") and state["catchUp"].get("complete") is False:
        remedy = "check that the relays of sync.peers are reachable"
        yield Trouble("catch-up-incomplete", "catch-up is behind", remedy)
    if lacking := [each for each in state["topics"] if each["missing"]]:
        first, others = lacking[0], len(lacking) - 1
        text = f"{_messages(first['missing'])} missing in {first['topic'] or first['id']}"
        text += f" (and in {others} more)" * bool(others)
        yield Trouble("missing", text, "open the topic; its senders show where")


def _of_store(state: Mapping[str, Any]) -> Iterator[Trouble]:
    store = state["store"]
    if (share := store["sizeBytes"] / store["maxBytes"]) > FULL_SHARE:
        remedy = "raise store.max_storage_bytes, or messages will be refused or evicted"
        yield Trouble("store-nearly-full", f"the store is {100 * share:.0f} % full", remedy)
    if store["refused"]:
        text = f"{_messages(store['refused'])} refused for lack of room since the relay started"
        yield Trouble("store-refused", text, "raise the topic's quota, or free disk space")
    if state["gc"]["clockMovedMs"]:
        text = "the clock has jumped, and nothing is deleted until it is steady"
        yield Trouble("clock-jump", text, "set this machine's clock")
    if lost := state["archive"]["lost"]:
        text = f"{_messages(lost)} deleted before the archive read them"
        yield Trouble("archive-lost", text, "run the archive more often, or enlarge the store")


def _messages(count: int) -> str:
    return "1 message" if count == 1 else f"{count:,} messages"
