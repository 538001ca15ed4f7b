"""Diagnoses why no messages arrive, from a running node's status. Pure.

Each function takes answers of ``/v1/status``, ``/v1/limits`` or ``/v1/policies``. Reasons are the
node's own words, so that a receipt, its log, its dashboard and `luxrelay doctor` agree.

Source: decisions G36, G37.
"""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from luxrelay.bus import NamespaceId
from luxrelay.bus.answers import Head
from luxrelay.bus.constants import LIVE_TOLERANCE_MS
from luxrelay.bus.policy import default_policy
from luxrelay.bus.topics.patterns import TopicPattern
from luxrelay.bus.topics.topic_warning import carried_summary

JsonObject = Mapping[str, Any]
"""An answer of the node."""
_ROLES: Final = ("relay", "validator", "da-operator", "light")
_SET_CLOCK: Final = "set the machine's clock and keep it synchronised with NTP"
_REMEDIES: Final = {
    "invalid_namespace": "list the topic as a [[namespace]], or `luxrelay namespace follow` it",
    "policy_violation": (
        "if these senders may write, compare the relays with `luxrelay policy show`: "
        "each needs the policy_file, and the sender a listed key"
    ),
    "timestamp_invalid": "compare the clocks of sender and relay",
    "rate_limited": "send more slowly, or raise that rate in [limits] or in the policy",
    "sequence_gap": "sign at the receipt's expectedSeq; give the relay sync.peers",
    "invalid_signature": "sender and relays need the same node.signing and node.network",
    "store_full": "raise the named limit in [store]",
}


@dataclass(frozen=True, slots=True)
class Finding:
    """What one check found."""

    check: str
    """The name of the check."""
    state: str
    """``ok``, ``note`` (works without) or ``fail``."""
    found: str
    """The state that the check found."""
    remedy: str = ""
    """What to do, unless all is well."""


def _unless(check: str, found: str, remedy: str, *, wrong: object, state: str = "fail") -> Finding:
    return Finding(check, state, found, remedy) if wrong else Finding(check, "ok", found)


def of_status(
    status: JsonObject, asked_ms: int, answered_ms: int, network: str | None
) -> Iterator[Finding]:
    """Yield clocks, network, peers, catch-up and refusals.

    Args:
        status: The node's status.
        asked_ms: This machine's clock before the question, Unix milliseconds.
        answered_ms: The same after the answer.
        network: The name that is expected; None for any.

    """
    name, health = status["network"], status["network_health"]
    if network not in (None, name):
        yield Finding(
            "network",
            "fail",
            f"the relay belongs to {name!r}, not {network!r}",
            "set node.network and restart it, or use another relay",
        )
    elif health.get("foreign"):
        yield Finding(
            "network",
            "note" if status["peers"] else "fail",
            f"a peer was refused: {health['foreign']}",
            "give all relays the same node.network",
        )
    else:
        yield Finding("network", "ok", name)
    yield _clock(health)
    yield _own_clock(status["time_ms"], asked_ms, answered_ms)
    yield from _refusals(health["reasons"])
    if "role" in status:
        yield _role(status)
    yield from _peers(status)
    yield from of_problems(status)
    if "impaired" in status:
        yield _services(status["impaired"])


def of_problems(status: JsonObject) -> Iterator[Finding]:
    """Yield what the relay's health checks report."""
    for each in status.get("problems", ()):
        state = "fail" if each["failing"] else "note"
        yield Finding(each["check"], state, each["text"], each["remedy"])


def _services(impaired: JsonObject) -> Finding:
    """Return what the relay's troubles mean for clients; each trouble is a finding of its own."""
    states = (
        f"{name} is {'refused' if each['refused'] else 'impaired'} ({each['trouble']})"
        for name, each in impaired.items()
    )
    remedy = "clients that list several relays use another meanwhile"
    found = ", ".join(states) or "none is impaired"
    return _unless("services", found, remedy, wrong=bool(impaired), state="note")


def _clock(health: JsonObject) -> Finding:
    clock, found = health["clock"], health["clock_text"]
    beyond = abs(clock["offset_ms"]) > LIVE_TOLERANCE_MS
    if clock["state"] == "unknown" or (beyond and clock["state"] == "off"):
        remedy = "too few peers to determine whose clock is wrong: compare each with NTP" * beyond
        return Finding("clock", "fail" if beyond else "note", found, remedy)
    return _unless(
        "clock",
        found,
        _SET_CLOCK,
        wrong=clock["state"] != "right",
        state="fail" if beyond else "note",
    )


def _own_clock(theirs_ms: int, asked_ms: int, answered_ms: int) -> Finding:
    ahead_ms = min(max(theirs_ms, asked_ms), answered_ms) - theirs_ms  # a slow answer is no offset
    found = (
        f"this machine is {abs(ahead_ms) / 1000:,.1f} s "
        f"{'behind' if ahead_ms < 0 else 'ahead of'} the relay; tolerance "
        f"{LIVE_TOLERANCE_MS / 1000:g} s"
    )
    return _unless(
        "own clock", found, "set whichever clock is wrong", wrong=abs(ahead_ms) > LIVE_TOLERANCE_MS
    )


def _refusals(reasons: Sequence[JsonObject]) -> Iterator[Finding]:
    if not reasons:
        yield Finding("refusals", "ok", "none for topic, policy, clock or rate in the last minute")
    for each in reasons:  # notes: any stranger can cause them
        found = f"{each['count']:,} at {each['door']} in the last minute: {each['last']}"
        yield Finding("refusals", "note", found, _REMEDIES.get(each["code"], ""))


def _relaying_peers(status: JsonObject) -> int:
    """Return how many peers forward messages; a light node does not, and is in no mesh."""
    return sum(each.get("role") != "light" for each in status["peers"].values())


def _role(status: JsonObject) -> Finding:
    """Return the node's role, and what it lacks to fulfil it."""
    role, roles = status["role"], Counter(x.get("role") for x in status["peers"].values())
    others = ", ".join(f"{roles[each]} {each}" for each in _ROLES if roles[each])
    found = role + f"; peers: {others}" * bool(others)
    if role == "light" and not _relaying_peers(status):
        found += "; no peer forwards or keeps its messages"
        return Finding("role", "fail", found, "give it a running relay in gossip.bootstrap")
    if role == "da-operator" and status["carry"] != "open":
        found += "; it keeps the payloads of its listed topics only"
        return Finding("role", "note", found, 'set gossip.carry = "open" to keep all')
    if role == "validator" and status["carry"] != "open":
        found += "; it keeps the headers of its listed topics only"
        return Finding("role", "note", found, 'set gossip.carry = "open" to keep all')
    return Finding("role", "ok", found)


def _peers(status: JsonObject) -> Iterator[Finding]:
    count, named = len(status["peers"]), status.get("configured_peers")
    found = f"{count} connected" + ("" if named is None else f", {named} configured")
    if named:
        remedy = (
            "check addresses, peer ids and firewalls of gossip.peers and gossip.bootstrap; each "
            "of those relays must list this one, or be on the open network"
        )
        yield _unless(
            "peers", found, remedy, wrong=count < named, state="note" if count else "fail"
        )
    elif not status.get("consortium"):
        remedy = "messages stay on this relay; add other relays to gossip.peers"
        if status.get("role", "relay") != "relay":
            remedy = "name a relay of the network in gossip.bootstrap"
        yield _unless("peers", found, remedy, wrong=not count, state="note")
    if status.get("consortium"):
        yield _partners(status["consortium"]["relays"])
    catch_up = status["catch_up"]
    if catch_up["complete"] is not None:
        found = "complete" if catch_up["complete"] else "not complete"
        found += f" after {catch_up['runs']:,} runs, {catch_up['failures']:,} failed calls"
        remedy = "if this persists, check the addresses and certificates of sync.peers"
        yield _unless("catch-up", found, remedy, wrong=not catch_up["complete"], state="note")


def _partners(relays: Sequence[JsonObject]) -> Finding:
    own = {each["member"] for each in relays if each["link"] == "self"}
    others = {each["member"] for each in relays} - own
    away = others - {each["member"] for each in relays if each["link"] in {"live", "comparing"}}
    found = f"{len(others) - len(away)} of {len(others)} other members linked"
    found += f", not {', '.join(sorted(away))}" * bool(away)
    remedy = "see `luxrelay consortium status`; only the steward's roster adds a partner"
    return _unless("partners", found, remedy, wrong=away or not others, state="note")


def of_rates(limits: JsonObject) -> Finding:
    """Return the rates in force."""
    parts = []
    for who in ("sender", "namespace", "peer", "node"):
        for key, name in ((who, who), (f"untrusted{who.title()}", f"untrusted {who}")):
            if rate := limits.get(f"{key}MessagesPerS"):
                parts.append(f"{name} {rate:,}/s (burst {limits[f'{key}BurstMessages']:,})")
    if "requestsPerS" in limits:
        parts.append(f"{limits['requestsPerS']:,} requests/s a token")
    return Finding("rates", "ok", ", ".join(parts) or "none")


def _matching(status: JsonObject, name: str) -> str:
    patterns = status.get("patterns", ())
    return next((x for x in patterns if TopicPattern.parse(x).matches(name)), "")


def of_topic(
    name: str,
    namespace: NamespaceId,
    status: JsonObject,
    policies: Sequence[JsonObject],
    expected: bytes | None,
    *,
    configured: bool = False,
) -> Iterator[Finding]:
    """Yield whether node and peers carry a topic, and whether its policy hash is ``expected``."""
    entry = next((each for each in policies if each["namespaceId"][2:] == namespace.hex()), None)
    if entry is not None:
        hashes, peers = [each[2:] for each in entry["policyHashes"]], _relaying_peers(status)
        meshes = {} if status.get("role") == "light" else status["mesh"]
        mesh = next((n for topic, n in meshes.items() if topic.endswith(namespace.hex())), None)
        found = f"{name} is carried" + (
            "" if mesh is None else f"; {mesh} of {peers} peers in its mesh"
        )
        yield _unless(
            "topic",
            found,
            "configure the peers to carry it too",
            wrong=peers and mesh == 0,
            state="note",
        )
    elif pattern := _matching(status, name):
        hashes = [default_policy(namespace).policy_hash.hex()]
        yield Finding("topic", "ok", f"{name} is carried by the pattern {pattern}")
    elif status.get("carry") == "open":
        hashes = [default_policy(namespace).policy_hash.hex()]
        yield Finding("topic", "ok", f"{name} is not in use yet; the relay accepts every topic")
    else:
        listed = sorted(each["contentTopic"] or each["namespaceId"] for each in policies)
        summary = carried_summary([*status.get("patterns", ()), *listed])
        found = f"{name} ({namespace.hex()}) is not carried; the relay {summary}"
        yield Finding("topic", "fail", found, _REMEDIES["invalid_namespace"])
        return
    versions = (entry or {}).get("versions", ())
    # The owner may have published successors of the version in the operator's file.
    succeeded = any(x["origin"] == "received" and x["policyHash"][2:] in hashes for x in versions)
    known = hashes + [x["policyHash"][2:] for x in versions if succeeded and configured]
    other = f", not {expected.hex()}" if expected and expected.hex() not in known else ""
    remedy = "sign with the relay's policy hash, or give it the policy_file and send SIGHUP"
    found = f"{name} has {' or '.join(hashes)}{other}"
    if hashes == [default_policy(namespace).policy_hash.hex()]:
        found += "; by this default policy, anybody may write"
    yield _unless("policy", found, remedy, wrong=other)


def of_heads(name: str, heads: Sequence[Head]) -> Finding:
    """Return what is held of a topic, and where a lane has a hole."""
    lanes = [each for each in heads if each.latest_seq]
    holes = [each for each in lanes if each.contiguous_seq < each.latest_seq]
    count = sum(each.messages for each in lanes)
    found = f"{name}: {count:,} signed messages in {len(lanes):,} lanes"
    if holes:
        first = holes[0]
        found += (
            f", {len(holes):,} with a gap: {first.namespace_id.hex():.12} is complete up to "
            f"{first.contiguous_seq:,} of {first.latest_seq:,}"
        )
        return Finding(
            "held", "note", found, "add a relay that has the missing messages to sync.peers"
        )
    remedy = (
        "all have expired: store.ttl_ms" if lanes else "nothing was published, or it was refused"
    )
    return _unless("held", found, remedy, wrong=not count, state="note")


def of_positions(positions: Mapping[NamespaceId, int], heads: Sequence[Head]) -> Iterator[Finding]:
    """Yield how a subscriber's saved positions stand to the heads of its topic."""
    latest = {each.namespace_id: max(each.latest_seq, each.floor_seq) for each in heads}
    beyond = [lane for lane, seq in positions.items() if seq > latest.get(lane, 0)]
    if beyond:
        found = (
            f"{len(beyond):,} of {len(positions):,} are ahead of the relay: {beyond[0].hex():.12} "
            f"is at {positions[beyond[0]]:,}, the relay at {latest.get(beyond[0], 0):,}"
        )
        yield Finding(
            "positions",
            "fail",
            found,
            "messages up to them are not delivered; remove the file if the relay has lost its "
            "store",
        )
    behind = sum(max(0, seq - positions.get(lane, 0)) for lane, seq in latest.items())
    gone = sum(max(0, each.floor_seq - positions.get(each.namespace_id, 0)) for each in heads)
    found = f"{behind:,} sequences behind the relay, {gone:,} of them expired"
    yield _unless(
        "positions", found, "read sooner, or raise store.ttl_ms", wrong=gone, state="note"
    )
