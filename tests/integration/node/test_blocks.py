"""Block announcements from a validator's admin listener to applications at other relays."""

import asyncio
import json
import tomllib
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack, aclosing, closing
from dataclasses import dataclass
from functools import partial
from typing import Any

import pytest
from forked import run_command  # in tests/support
from tests.integration.manual.test_docs_commands import Terminal, blocks, typed

from luxrelay import connect
from luxrelay.bus import SigningKey
from luxrelay.client import (
    NO_RETRY,
    AsyncRelayClient,
    BlockFilter,
    RelayClient,
    subscribe_blocks,
    subscribe_blocks_async,
)
from luxrelay.client.calls import Call
from luxrelay.errors import ClientRefusedError
from luxrelay.gossip.peer_ids import peer_id_of
from luxrelay.gossip.roles import validator_proof
from luxrelay.node.core.access.tokens import TokenFile
from luxrelay.node.core.clock import wall_ms
from luxrelay.node.folder import DataFolder

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("open_relays")]
PAGE = "docs/how-to/announce-blocks.md"
FINALIZED, PROPOSED = (f"/lux/test/relay/blocks/{each}" for each in ("finalized", "proposed"))


def metric(runtime: Any, series: str) -> float:
    """Return the sum of a running relay's series that begin so."""
    with urllib.request.urlopen(f"http://{runtime.http}/metrics", timeout=60) as answer:
        lines = answer.read().decode().splitlines()
    return sum(float(line.rpartition(" ")[2]) for line in lines if line.startswith(series))


def mesh(runtime: Any, topic: str) -> float:
    """Return the size of its mesh."""
    return metric(runtime, f'relay_mesh_size{{topic="{topic}"}}')


class Relay:
    """A running relay that dials only the given ones."""

    def __init__(self, node: Any, *peers: Relay, **gossip: Any) -> None:
        """Start it."""
        self.node = node
        addresses = [each.at.gossip[0] for each in peers]
        node.sections["gossip"] |= {"peers": addresses, "outbound_target": 0, **gossip}
        node.sections["gateway"] = {"listen": "127.0.0.1:0"}
        DataFolder(node.folder / "data").identity()
        new, now = TokenFile(node.folder / "data", 8).new, wall_ms()
        self.tokens = {
            "admin": new("admin", ["admin"], now)[0],
            "app": new("app", ["read", "publish"], now)[0],
            "chat": new("chat", ["read"], now, topic_prefixes=["/chat/"])[0],
            "finalized": new("finalized", ["read"], now, topics=[FINALIZED])[0],
            "blocks": new("blocks", ["read"], now, topic_prefixes=["/lux/test/relay/blocks/"])[0],
        }
        self.at = node.start()

    def announce(self, state: str, height: int, salt: int = 0, token: str = "admin") -> int:  # noqa: S107
        """Announce a block whose hash follows from its height."""
        with RelayClient(self.at.admin, token=self.tokens[token]) as client:
            return client.announce_block(state, height, salt.to_bytes(16) + height.to_bytes(16))

    def recent(self, height: int, token: str = "app", **wanted: Any) -> list[tuple[str, str]]:  # noqa: S107
        """Return the state and the proposer of what it has heard about a height."""
        with RelayClient(self.at.gateway, token=self.tokens[token]) as client:
            found = subscribe_blocks(client, BlockFilter(follow=False, **wanted), retry=NO_RETRY)
            return [(each.state, each.proposer) for each in found if each.height == height]


@dataclass
class Network:
    """Two validators and a relay in a line; the relay trusts only the far one."""

    first: Relay
    second: Relay
    relay: Relay


@pytest.fixture(scope="module")
def started(module_node: Any, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Network]:
    """The three."""
    role = tomllib.loads(*blocks(PAGE, "toml"))["gossip"]
    with ExitStack() as stack:
        nodes = [type(module_node)(tmp_path_factory.mktemp("relay")) for _ in range(3)]
        for node in nodes:
            stack.callback(node.kill)
        first = Relay(nodes[0], **role)
        second = Relay(nodes[1], first, **role)
        yield Network(first, second, Relay(nodes[2], second, block_proposers=[first.at.peer_id]))


@pytest.fixture
def network(started: Network, eventually: Any) -> Network:
    """The three, in their meshes."""
    eventually(lambda: mesh(started.second.at, FINALIZED) == 2, every_s=0.2)
    eventually(lambda: mesh(started.first.at, PROPOSED), every_s=0.2)
    return started


def refusal(call: Any, *arguments: Any, **options: Any) -> ClientRefusedError:
    """Return how a call is refused."""
    with pytest.raises(ClientRefusedError) as caught:
        call(*arguments, **options)
    return caught.value


def test_the_page(new_node: Any, capsys: Any, monkeypatch: Any, eventually: Any) -> None:
    """Its commands in their order, then its program; only the ports differ."""
    relay = Relay(new_node("alone"), **tomllib.loads(*blocks(PAGE, "toml"))["gossip"])
    terminal, at = Terminal(relay.node.folder), relay.at
    terminal.ports = {"9643": at.gateway.split(":")[1], "9644": at.admin.split(":")[1]}
    monkeypatch.chdir(terminal.folder)
    token, announce, follow, curl = typed(PAGE)
    terminal.type(token)

    def announced() -> Any:  # the relay reads its token file once a second
        done = run_command(
            *announce.split()[1:-1], terminal.folder / "admin.token", "--gateway", at.admin
        )
        assert not done.returncode or "gateway.token" in done.stderr, done.stderr
        return not done.returncode and done

    assert "went to no peer" in eventually(announced).stderr
    printed = run_command(
        *follow.split()[1:-1], terminal.folder / "admin.token", "--gateway", at.gateway
    ).stdout
    assert printed == f"finalized 7 0x{'ab' * 32} {at.peer_id}\n"
    events = map(json.loads, terminal.type(curl).splitlines())
    assert [each["type"] for each in events] == ["block", "live", "end"]
    (program,) = blocks(PAGE, "python")
    exec(terminal.moved(program).replace("ID_OF_VALIDATOR", at.peer_id), {})  # noqa: S102
    assert capsys.readouterr().out == "finalized 8\n"


def test_each_state_reaches_those_that_follow_it(network: Network, eventually: Any) -> None:
    """Validators get proposals, all get finalized blocks, and a repeat is not delivered (20-01)."""
    signer = network.first.at.peer_id
    for state in ("proposed", "proposed", "finalized"):
        assert network.first.announce(state, 10) >= 1

    assert eventually(lambda: network.relay.recent(10)) == [("finalized", signer)]
    assert network.second.recent(10, state="all") == [("proposed", signer), ("finalized", signer)]
    assert network.second.recent(10, from_height=11) == []
    refused = refusal(network.relay.recent, 10, state="proposed")
    assert refused.status == 404
    assert "gossip.global_topics" in refused.hint


def test_only_trusted_validators_announce(network: Network, new_node: Any, eventually: Any) -> None:
    """Not an application, a plain relay or an unlisted proposer, nor two hashes (20-12)."""
    first, second, relay = network.first, network.second, network.relay
    assert refusal(first.announce, "finalized", 20, 0, "app").status == 403
    assert refusal(relay.announce, "finalized", 20).status == 422
    assert refusal(Relay(new_node("plain")).announce, "finalized", 20).status == 422
    second.announce("finalized", 20, salt=1)
    eventually(lambda: first.recent(20))

    first.announce("finalized", 20)  # the other's claim does not bind it

    assert refusal(first.announce, "finalized", 20, salt=2).status == 409
    own = [("finalized", first.at.peer_id)]
    assert eventually(lambda: relay.recent(20)) == own
    assert len(first.recent(20)) == 2
    assert first.recent(20, proposers=[first.at.peer_id]) == own


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("state", "all"),
        ("state", []),
        ("height", 2**64),
        ("height", True),
        ("hash", 7),
        ("hash", "ab"),
    ],
)
def test_a_bad_member_is_named(started: Network, name: str, value: object) -> None:
    """With status 400."""
    body = json.dumps({"state": "proposed", "height": 1, "hash": "ab" * 32, name: value}).encode()
    headers = {"Content-Type": "application/json"}
    call = Call(method="POST", target="/admin/v1/blocks", read=str, headers=headers, body=body)
    with RelayClient(started.first.at.admin, token=started.first.tokens["admin"]) as client:
        refused = refusal(client.call, call)
    assert (refused.status, refused.where) == (400, name)


def test_a_limited_token_needs_the_block_topic(started: Network) -> None:
    """By name or by prefix, and for each state that it asks for."""
    first = started.first
    first.announce("finalized", 30)

    assert refusal(first.recent, 30, "chat").status == 403
    assert refusal(first.recent, 30, "finalized", state="all").status == 403
    assert first.recent(30, "finalized")
    assert first.recent(30, "blocks", state="all")


def test_an_asynchronous_subscriber_gets_new_blocks(network: Network) -> None:
    """Two hops away, after the replay."""
    asyncio.run(asyncio.wait_for(announce_and_follow(network), 120))


async def announce_and_follow(network: Network) -> None:
    """Announce each block once the one before it has arrived."""
    first = network.first
    wanted = BlockFilter(from_height=1000)
    async with (
        AsyncRelayClient(first.at.admin, token=first.tokens["admin"]) as admin,
        aclosing(subscribe_blocks_async(AsyncRelayClient(network.relay.at.gateway), wanted)) as got,
    ):
        for height in (1000, 1001):
            await admin.announce_block("finalized", height, height.to_bytes(32))
            assert (await anext(got)).hash == height.to_bytes(32)


def test_a_subscriber_fails_over_without_a_repeat(
    network: Network, new_node: Any, eventually: Any
) -> None:
    """The second relay replays the block that the lost one had delivered."""
    first = network.first
    lost = Relay(new_node("lost"), first)
    eventually(lambda: mesh(first.at, FINALIZED) == 2, every_s=0.2)
    client = connect([lost.at.gateway, first.at.gateway], "").client()
    with client, closing(subscribe_blocks(client)) as found:
        heights = (each.height for each in found if each.height in {40, 41})
        first.announce("finalized", 40)
        assert next(heights) == 40
        lost.node.kill()
        first.announce("finalized", 41)
        assert next(heights) == 41


def test_with_validators_keys_only_known_relays_finalize(new_node: Any, eventually: Any) -> None:
    """A vouched validator's block goes on over a second hop; it remembers it after a kill."""
    key, node = SigningKey.generate(), new_node("validator")
    own_id = peer_id_of(DataFolder(node.folder / "data").identity().public_field[1:])
    keys = {"validators": [key.public_field.hex()]}
    near = Relay(new_node("near"), **keys)
    far, unchecked = Relay(new_node("far"), near, **keys), Relay(new_node("unchecked"), near)
    behind = Relay(new_node("behind"), unchecked, **keys)
    proof = validator_proof(key, own_id).hex()
    validator = Relay(node, near, role="validator", validator_proof=proof)
    unknown = Relay(new_node("unknown"), near, unchecked, role="validator")
    eventually(lambda: mesh(near.at, FINALIZED) == 4 and mesh(unchecked.at, FINALIZED) == 3)

    unknown.announce("finalized", 1)
    for each in (near, behind):
        eventually(partial(metric, each.at, 'luxrelay_verdicts_total{code="policy_violation"'))
    validator.announce("finalized", 2)
    eventually(lambda: far.recent(2))
    assert not any(each.recent(1) for each in (near, far, behind))

    node.kill()
    validator.at = node.start()
    validator.announce("finalized", 2)
    with pytest.raises(ClientRefusedError, match="another finalized block"):
        validator.announce("finalized", 2, salt=1)
