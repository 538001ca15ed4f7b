"""Binds a channel's saved state to the network on which it was first used.

The state has unacknowledged messages, and delivered ones for repair. On another network the channel
would send both to participants who were never meant to get them.
"""

import json
from typing import Final

from luxrelay.channel.state import Row, RowStore, StateTable
from luxrelay.client.core.network import NetworkIdentity
from luxrelay.errors import ChannelError

_KEY: Final = b"network"


def saved_network(rows: list[Row]) -> NetworkIdentity:
    """Return the network that a state names; an empty one if it names none."""
    for row in rows:
        if row.table is StateTable.META and row.key == _KEY and row.value:
            return NetworkIdentity.of(json.loads(row.value))
    return NetworkIdentity()


def bind_state(rows: RowStore, saved: NetworkIdentity, current: NetworkIdentity) -> None:
    """Record the transport's network in a state.

    Raises:
        ChannelError: ``channel.state``: the state belongs to another network.
    """
    # A relay in common shows that its operator has only changed the network's name or id.
    if saved.differs(current) and not saved.relays & current.relays:
        raise ChannelError(
            f"the state belongs to the network {str(saved)[:100]!r}, and the relay is in "
            f"{str(current)[:100]!r}",
            where="create_reliable_channel",
            hint="keep a separate state for each network",
            code="channel.state",
        )
    if (network := current.completed(saved)) != saved:
        rows.commit([Row(StateTable.META, _KEY, json.dumps(network.to_json()).encode())])
