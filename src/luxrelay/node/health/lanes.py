"""The health check for a store that is running out of lanes."""

from luxrelay.node.health.problems import Problem
from luxrelay.node.store import RelayStore
from luxrelay.node.store.quotas import END_USER_LANES_PERCENT, WARN_LANES_PERCENT

_REMEDY = (
    "raise store.lanes_max or shorten the time to live; each new topic opens a lane, and so does "
    "each client without a key file"
)


def lane_problems(store: RelayStore) -> list[Problem]:
    """Warn if few lanes are left. Any sender can open lanes, so the relay stays healthy."""
    lanes, most = store.lanes, store.config.namespaces_max
    if 100 * lanes <= WARN_LANES_PERCENT * most:
        return []
    if lanes >= most:
        effect = "new senders and topics are refused"
    elif store.config.topic_rules.patterns:
        reserve = END_USER_LANES_PERCENT * most // 100
        effect = f"end users open none beyond {reserve:,} in the topics of patterns"
    else:
        effect = "near the limit, new senders and topics are refused"
    text = f"{lanes:,} of {most:,} lanes have messages; {effect}"
    return [Problem("lanes", text, _REMEDY, failing=False)]
