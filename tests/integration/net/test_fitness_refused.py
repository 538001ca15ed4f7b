"""A configured peer that ends the fitness stream without an answer."""

from types import SimpleNamespace

import pytest
import trio

from luxrelay.node.cluster.peer_fitness import FITNESS, PeerFitness

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("lists_us", [False, True])
async def test_it_is_asked_again_only_if_it_lists_us(world, lists_us):
    asked = []

    async def end(stream):
        asked.append(await stream.receive_some(100))

    async with trio.open_nursery() as nursery:
        ours, theirs = [await world.host(nursery, name) for name in ("ours", "theirs")]
        theirs.handle(FITNESS, end)
        peer, hello = await ours.dial(theirs.addresses[0]), SimpleNamespace(names_you=lists_us)
        fitness = PeerFitness(ours, [peer], None, None, hello_of=lambda _: hello)
        nursery.start_soon(fitness.run, list)

        await world.until(lambda: len(asked) >= 3 or fitness._asking[peer].obstacle)

        assert (len(asked) > 1) == lists_us
        nursery.cancel_scope.cancel()
