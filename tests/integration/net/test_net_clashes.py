"""Shared identities and addresses over real connections, and what only looks so."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from typing import Any

import pytest
import trio

from luxrelay.node.net.book import Source

QUICK = {"clash_interval_s": 0.05, "outbound_target": 0, "handshakes_per_s": 1000.0}


@asynccontextmanager
async def relays(world: Any) -> AsyncIterator[Any]:
    """A maker of relays that look often; those of one name have one identity."""
    async with trio.open_nursery() as nursery:
        yield partial(world.relay, nursery, **QUICK)
        nursery.cancel_scope.cancel()


def kinds(relay: Any) -> set[str]:
    """What it tells."""
    stats = relay.driver.stats()
    assert "identity" not in stats.faults
    return {clash.kind for clash in stats.clashes}


def bare(relay: Any) -> str:
    """Its address without its id."""
    return str(relay.address.partition("/p2p/")[0])


async def looked(world: Any, relay: Any) -> None:
    """It has ended two whole looks since the call."""
    watch = relay.driver._watch
    for _ in range(3):
        await world.until(partial(lambda before: watch._probed is not before, watch._probed))


async def with_peers(world: Any, nursery: trio.Nursery, name: str, peers: Any) -> Any:
    """A relay whose configured peers follow from its own address."""
    model = await world.relay(nursery, "model")
    host = await world.host(nursery, name, **QUICK)
    config = replace(host.config, peers=peers(host.addresses[0]))
    relay = type(model)(host, None, config, strict=False)
    await nursery.start(relay.driver.run)
    return relay


async def test_a_configured_peer_with_our_identity_is_told_until_it_stops(world: Any) -> None:
    """Both know without a third node, and the warning ends with its cause."""
    async with relays(world) as make:
        async with relays(world) as make_briefly:
            one = await make_briefly("a")
            two = await make("a", peers=(one.address,), clash_hold_s=0.3)
            await world.until(lambda: kinds(one) == kinds(two) == {"own_identity"})
        await world.until(lambda: not kinds(two))


@pytest.mark.parametrize("source", ["file", "others"])
async def test_an_identity_at_two_addresses_is_told_to_all_three(world: Any, source: str) -> None:
    """Though only one of the two addresses is ever connected."""
    async with relays(world) as make:
        one, two = await make("a"), await make("a")
        hub = await make("hub", peers=(one.address, two.address) if source == "file" else ())
        if source == "others":
            await one.driver.connect(hub.address)
            hub.driver._connector.book.learn(
                two.host.peer_id, [two.address], Source.EXCHANGE, seq=2**62
            )
        await world.until(lambda: kinds(hub) == {"peer_identity"})
        await world.until(lambda: kinds(one) == {"reported_identity", "own_identity"})
        await world.until(lambda: kinds(two) == {"own_identity"})


async def test_a_second_node_that_finds_no_room_is_reported_to_the_first(world: Any) -> None:
    """The handshake is evidence enough."""
    async with relays(world) as make:
        hub = await make("hub", peer_connections_max=1, probe_timeout_s=60.0)
        one = await make("a", peers=(hub.address,))
        await world.until(hub.driver._hellos)
        await make("a", peers=(hub.address,))
        await world.until(lambda: kinds(one) == {"reported_identity"})


@pytest.mark.parametrize("announced", [True, False])
async def test_a_peer_with_our_address_is_told_on_both_sides(world: Any, announced: bool) -> None:
    """Unless it is a private one that each has on a machine of its own."""
    async with relays(world) as make:
        one = await make("a")
        two = await make("b", announce=(bare(one),) if announced else ())
        if not announced:
            two.host.addresses = (bare(one),)
        await two.driver.connect(one.address)
        for relay in (one, two):
            await world.until(relay.driver._hellos)
            await looked(world, relay)
            assert kinds(relay) == ({"shared_address"} if announced else set())


async def test_our_address_in_the_file_is_told_only_with_another_id(world: Any) -> None:
    """With our own it is a list of peers that all nodes share."""
    async with trio.open_nursery() as nursery:
        right = await with_peers(world, nursery, "a", lambda own: (own,))
        other = right.host.peer_text
        wrong = await with_peers(
            world, nursery, "b", lambda own: (f"{own.rpartition('/')[0]}/{other}",)
        )
        await world.until(lambda: kinds(wrong) == {"own_address"})
        await looked(world, right)
        assert not kinds(right)
        nursery.cancel_scope.cancel()


async def test_two_addresses_and_two_connections_of_one_node_are_no_clash(world: Any) -> None:
    """Both dial at once, and the second address is probed once."""
    async with relays(world) as make:
        one = await make("a", listen=("/ip4/127.0.0.1/tcp/0", "/ip4/127.0.0.2/tcp/0"))
        hub = await make("hub", peers=one.host.addresses)
        await one.driver.connect(hub.address)
        await world.until(lambda: hub.driver._hellos() and one.host.stats().swarm.handshakes_failed)
        await looked(world, hub)
        assert not kinds(hub) | kinds(one)
        assert not hub.driver._watch._due()


async def test_a_restart_at_another_address_is_no_clash(world: Any) -> None:
    """Not even while the connection of the earlier run seems to be alive."""
    async with trio.open_nursery() as nursery:
        hub = await world.relay(nursery, "hub", probe_timeout_s=60.0, **QUICK)
        proxy = await world.proxy(nursery, hub.address)
        before = await world.relay(nursery, "a", listen=(), peers=(proxy.address,), **QUICK)
        await world.until(hub.driver._hellos)
        proxy.freeze()
        after = await world.relay(nursery, "a", peers=(hub.address,), local="127.0.0.2", **QUICK)
        await world.until(lambda: len(hub.host.connections(before.host.peer_id)) == 2)
        await world.until(lambda: not hub.driver._watch._newcomers)  # it asks both now
        await hub.host.connections(before.host.peer_id)[0].close()
        await looked(world, hub)
        assert not kinds(hub) | kinds(after)
        nursery.cancel_scope.cancel()


async def test_false_reports_prove_nothing_and_are_bounded(world: Any) -> None:
    """`clashes_max` are told, as a peer's word; what is no IP address is passed over."""
    async with relays(world) as make:
        node = await make("a", clashes_max=2)
        liars = [await make(name, peers=(node.address,)) for name in "xyz"]
        await world.until(lambda: len(node.driver._hellos()) == 3)
        for text, told in (("nonsense", 0), ("/dns/call.me/tcp/1", 0), (bare(node), 2)):
            for liar in liars:
                assert await liar.driver._greeter.ask_over(node.host.peer_id, None, [text])
            assert len(node.driver.stats().clashes) == told
        await looked(world, node)
        assert kinds(node) == {"reported_identity"}


async def test_a_stranger_cannot_have_others_scanned(world: Any) -> None:
    """Of the addresses that it reports, the first two are probed."""
    async with relays(world) as make:
        one, liar = await make("a", clash_hold_s=600.0), await make("b")
        await liar.driver.connect(one.address)
        await world.until(one.driver._hellos)
        for port in (1, 2, 3):
            named = [f"/ip4/127.0.0.1/tcp/{port}"]
            assert await liar.driver._watch._greeter.ask_over(one.host.peer_id, None, named)
        await looked(world, one)
        assert {target.address.port for target in one.driver._watch._probed} == {1, 2}
