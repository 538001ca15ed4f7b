"""`ConnectedCore`: a client's core on the event loop's runtime and on real connections."""

from collections.abc import Mapping
from contextlib import AsyncExitStack
from functools import partial

from luxrelay.client.connection import Connection, explain_token
from luxrelay.client.core.client import ClientCore
from luxrelay.client.core.owners.watch import PolicyWatch
from luxrelay.client.core.ports import ReadRelay
from luxrelay.client.http import AsyncRelayClient
from luxrelay.client.io.failover import relays_of
from luxrelay.client.io.multiplexed_relay import MultiplexedRelay, WitnessRelay
from luxrelay.client.io.runtime import AnyioRuntime
from luxrelay.errors import ClientRefusedError


class ConnectedCore(ClientCore[ReadRelay]):
    """Connects at its first call, and keeps a WebSocket to each relay in use."""

    def __init__(self, relay: Connection) -> None:
        self.client = relay.async_client()
        """Makes the single calls, which need no stream."""
        self.sockets: list[MultiplexedRelay] = []
        self._witnesses: list[WitnessRelay] = []
        runtime, choice = AnyioRuntime(), relays_of(self.client)

        def port(client: AsyncRelayClient) -> ReadRelay:
            if client in choice.probes:
                self._witnesses.append(witness := WitnessRelay(client, runtime))
                return witness
            self.sockets.append(found := MultiplexedRelay(client, runtime))
            return found

        self._withholds = relay.withhold_topics
        explain = partial(explain_token, source=relay.token_source)
        super().__init__(runtime, choice.map(port), relay.connect_s, relay.failover_s, explain)

    async def not_carried(self, topic: str) -> ClientRefusedError:
        """See `ClientCore.not_carried`; one of the patterns that it lists may match the topic."""
        error = await super().not_carried(topic)
        if self._withholds:
            error.hint = (
                "no pattern matches a topic whose name is withheld: leave out --withhold-topics "
                "(withhold_topics=), or have the operator add a [[namespace]] for this topic"
            )
        return error

    def name_owners(self, owners: Mapping[str, bytes]) -> None:
        """Have the readers that are made from now on check the writers of some topics."""
        watches = (PolicyWatch(self, topic, owner) for topic, owner in owners.items())
        self.owners |= {each.policy.topic: each for each in watches}

    async def aclose(self) -> None:
        """End its background check, then close the connections."""
        async with AsyncExitStack() as stack:  # each is closed, whatever another one raises
            stack.push_async_callback(self.client.aclose)
            for each in self.sockets:
                stack.push_async_callback(each.aclose)
            for witness in self._witnesses:
                stack.push_async_callback(witness.aclose)
            for watch in self.owners.values():
                stack.push_async_callback(watch.stop)
            stack.push_async_callback(self.witnesses.aclose)
            stack.push_async_callback(self.senders_check.aclose)
