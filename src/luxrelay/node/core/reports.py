"""The documents about peers and limits, which every transport returns with the same keys."""

from collections.abc import Callable, Mapping
from dataclasses import asdict, fields
from typing import Any

from luxrelay.bus import constants as c
from luxrelay.bus.topics.patterns import PATTERNS_MAX, TopicPattern
from luxrelay.gossip import PeerId
from luxrelay.node.core.access.auth import Caller
from luxrelay.node.core.commit import repeats
from luxrelay.node.core.config import GatewayConfig
from luxrelay.node.core.limits.capacity import Capacity
from luxrelay.node.core.membership import PeerMembership
from luxrelay.node.net.addresses import peer_text
from luxrelay.node.net.stats import NetStats

Explain = Callable[[PeerId], Mapping[str, Any] | None]


def limits_report(config: GatewayConfig) -> dict[str, Any]:
    """Return the limits that apply to clients."""
    hidden = {"tls_certificate", "tls_key", "hosts", "trusted_proxies", "cors_origins"}
    hidden |= {each.name for each in fields(config) if each.name.endswith("listen")}
    hidden |= {each.name for each in fields(config) if each.name.startswith("jwt_")}
    capacity = Capacity.of(config)
    return {
        _camel(each.name): getattr(config, each.name)
        for each in fields(config)
        if each.name not in hidden
    } | {
        "blobBytesMax": c.MAX_BLOB_BYTES,
        "subscriptionPatternsMax": PATTERNS_MAX,
        "rememberedRequestsMax": repeats.REQUESTS_MAX,
        "connectionsMax": capacity.connections,
        "subscribersMax": capacity.subscribers,
        "anonymousSubscribersMax": capacity.anonymous_subscribers,
    }


def user_limits(limits: Mapping[str, Any], caller: Caller) -> dict[str, Any]:
    """Return the limits as they apply to an end user, under the names that clients pace by."""
    assert caller.topics is not None
    own = {
        rest[0].lower() + rest[1:]: value
        for name, value in limits.items()
        if (rest := name.removeprefix("untrusted")) != name
    }
    requests_per_s = min(limits["requestsPerS"], limits["anonymousRequestsPerS"])
    return {
        **limits,
        **own,
        "requestsPerS": caller.requests_per_s or requests_per_s,
        "topics": list(caller.topics.names),
        "topicPrefixes": list(caller.topics.prefixes),
        "readTopics": list(caller.topics.read_names),
        "readTopicPrefixes": list(caller.topics.read_prefixes),
    }


def firm_report(membership: PeerMembership, caller: Caller) -> dict[str, Any]:
    """Return the relay's firm, what it shares and the limits, by which a client chooses a relay.

    An end user learns only of the patterns that concern the topics of its token. The limits of a
    version that is being drained count already, or a refused publisher would retry here.
    """

    def concerns(pattern: TopicPattern) -> bool:
        if (own := caller.topics) is None:
            return True
        return any(map(pattern.matches, own.all_names)) or any(map(pattern.under, own.all_prefixes))

    versions = *(membership.draining or ())[1:], membership  # in this order, if the drain ends
    limits = {(pattern, *sorted(to)) for each in versions for pattern, to in each.limits.items()}
    listed = [
        {"pattern": pattern, "members": members}
        for pattern, *members in sorted(limits)
        if concerns(TopicPattern.parse(pattern))
    ]
    shared = [each for each in versions[0].crossing if concerns(TopicPattern.parse(each))]
    report: dict[str, Any] = {"firm": membership.own_firm, "sharedTopics": shared}
    return report | ({"limitedTopics": listed} if listed else {})


def peers_report(net: NetStats, explain: Explain) -> dict[str, Any]:
    """Return the peers, the mesh, the offset of our clock, and clashes of identities."""
    return {
        "peers": peer_rows(net, explain),
        "mesh": dict(net.router.mesh),
        "clock": {
            "known": net.clock.known,
            "offsetMs": net.clock.offset_ms,
            "spreadMs": net.clock.spread_ms,
            "peers": net.clock.peers,
        },
        "clashes": [
            asdict(each) | {"text": each.text, "remedy": each.remedy} for each in net.clashes
        ],
    }


def peer_rows(net: NetStats, explain: Explain) -> list[dict[str, Any]]:
    """Return one row for each connected peer, ordered by peer id."""
    rows = []
    for peer, link in net.peers.items():
        stats = net.router.peers.get(peer)
        counters = asdict(stats) if stats is not None else {}
        row: dict[str, Any] = {"peerId": peer_text(PeerId(peer))}
        row |= {_camel(name): value for name, value in counters.items()}
        row |= {_camel(name): value for name, value in asdict(link).items()}
        row["role"] = net.roles.get(peer, "")
        row["clockOffsetMs"] = net.clock_offsets.get(peer)
        row["score"] = explain(peer)
        rows.append(row)
    return sorted(rows, key=lambda row: str(row["peerId"]))


def _camel(name: str) -> str:
    first, *rest = name.split("_")
    return first + "".join(word.capitalize() for word in rest)
