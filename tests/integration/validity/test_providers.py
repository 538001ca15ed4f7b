"""Token gates, named writers and fee kinds 2 to 4 on running relays (LP-6411 §2.9, §3.2)."""

import json
import os
import re
import subprocess
import time
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from forked import run_command

from luxrelay import Client, connect
from luxrelay.bus import (
    Code,
    FeePayer,
    SignedPolicy,
    SigningKey,
    StateChannel,
    VerdictKind,
    lane,
    topic_namespace,
)
from luxrelay.bus.fees.fee import stake_leaf, stake_node
from luxrelay.bus.policies.authorization import key_address
from luxrelay.client import LaneSigner, Query, Receipt, RelayClient
from luxrelay.errors import PublishError
from luxrelay.keyfile import create_key_file
from luxrelay.node.core.access.tokens import TokenFile
from luxrelay.node.folder import DataFolder
from luxrelay.spark.rows.rules import GOOD, ArchiveRules
from luxrelay.testing.messages import signing_key

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("open_relays")]
EXAMPLES = Path(__file__).resolve().parents[3] / "examples"
OPEN, GATED, NAMED = "/chat/1/room", "/chat/1/holders", "/chat/1/staff"
CONTRACT, FAR_MS, PRICE = "0x" + "22" * 20, 4_102_444_800_000, 9 * 10**18
"""At this price three messages cost more than 64 bits hold."""
NAMES = {
    "ens": "a.eth",
    "did": "did:web:a.example",
    "email": "a@example.org",
    "phone": "+15550100",
    "x509": "0x3031",
}
WRITERS = {
    GATED: {
        "mode": "token_gated",
        "tokenGate": {"kind": "fungible", "chainId": 1, "contract": CONTRACT, "minBalance": "5"},
    },
    NAMED: {"mode": "allowlist", "list": [{"type": k, "value": v} for k, v in NAMES.items()]},
}
HANGING = """
import time
from file_provider import FileProvider

class Hanging(FileProvider):
    def holds(self, address, gate):
        while self._path.with_name("hang").exists():
            time.sleep(0.02)
        time.sleep(0.2 * self._path.with_name("slow").exists())
        return super().holds(address, gate)
"""
Eventually = Callable[..., Any]


def address(key: SigningKey) -> str:
    """Return a key's address in hex."""
    return "0x" + key_address(key.public_field).hex()


class Relay:
    """A relay with the example provider and a file of facts of its own."""

    def __init__(self, node: Any, policies: dict[str, str]) -> None:
        """Configure it."""
        self.node, self.folder, self.policies = node, node.folder, policies
        self.folder.mkdir()
        (self.folder / "facts.toml").touch()
        (self.folder / "hanging.py").write_text(HANGING)
        node.variables["PYTHONPATH"] = os.pathsep.join(
            filter(None, [str(self.folder), str(EXAMPLES), os.environ.get("PYTHONPATH")])
        )
        node.sections["gateway"] = {"listen": "127.0.0.1:0", "admin_listen": ""}
        node.sections["gossip"] |= {"exchange": False, "dht": False}  # the line stays a line
        node.sections["sync"]["reconcile_interval_ms"] = 0
        node.sections["fees"] = {"price": PRICE, "stake_min": 10}
        node.sections["provider"] = {
            "entry_point": "hanging:Hanging",
            "options": ["file=facts.toml"],
            "timeout_ms": 500,
        }
        node.topics, node.policies = [OPEN, *policies], policies
        DataFolder(self.folder / "data").identity()
        self.token, _ = TokenFile(self.folder / "data", 8).new("t", ["read", "publish"], 0)

    def start(self) -> None:
        """Start it."""
        self.place = self.node.start()

    def learn(self, table: str, **row: object) -> None:
        """Add a fact."""
        lines = [f"[[{table}]]", *(f"{k} = {json.dumps(v)}" for k, v in row.items()), ""]
        with (self.folder / "facts.toml").open("a") as file:
            file.write("\n".join(lines))

    def learn_balance(self, key: SigningKey, amount: int = 5, **more: int) -> None:
        """Add a balance of the gate's token."""
        self.learn(
            "balance", address=address(key), chain_id=1, contract=CONTRACT, amount=amount, **more
        )

    def publisher(self, key: SigningKey, fee: FeePayer | None = None) -> Client:
        """Open a publisher with default settings."""
        return Client(connect(self.place.gateway, token=self.token), key=key, fee=fee)

    def publish(self, topic: str, key: SigningKey, *payloads: bytes) -> None:
        """Publish until stored or refused."""
        with self.publisher(key) as publisher:
            for payload in payloads:
                publisher.send(topic, payload)

    def offer(self, *keys: SigningKey) -> list[Receipt]:
        """Send the first message of each key to the gated topic, once and in one request."""
        policy_hash = self.document(GATED).policy.policy_hash
        signers = [LaneSigner(key, topic_namespace(GATED), policy_hash=policy_hash) for key in keys]
        with RelayClient(self.place.gateway, token=self.token) as client:
            return client.publish([each.sign(b"once", time.time_ns() // 10**6) for each in signers])

    def pub(
        self, key: SigningKey, fee: dict[str, object], *texts: str
    ) -> subprocess.CompletedProcess[str]:
        """Run `luxrelay pub --fee`."""
        pem, file = self.folder / f"{address(key)}.pem", self.folder / "fee.json"
        if not pem.exists():
            create_key_file(pem, key)
        file.write_text(json.dumps({"network": "test", **fee}))
        words = "--gateway", self.place.gateway, "--key", pem, "--fee", file
        variables = {"LUXRELAY_TOKEN": self.token, "XDG_STATE_HOME": str(self.folder / "state")}
        return run_command("pub", OPEN, *words, *texts, variables=variables)

    def document(self, topic: str) -> SignedPolicy:
        """Return a topic's policy."""
        return SignedPolicy.decode(bytes.fromhex(self.policies[topic][2:]))

    def stored(self, topic: str, key: SigningKey) -> list[Any]:
        """Return a sender's messages that are here with their blobs."""
        query = Query(namespace_id=lane(topic_namespace(topic), key.public_field))
        with RelayClient(self.place.gateway, token=self.token) as client:
            return [each for each in client.messages(query) if each.blob]

    def page(self, name: str) -> str:
        """Return a monitoring page, which must have the status 200."""
        with urllib.request.urlopen(f"http://{self.place.http}/{name}", timeout=30) as answer:
            return answer.read().decode()

    def metric(self, pattern: str) -> float:
        """Return the sum of the series that begin so."""
        return sum(
            map(float, re.findall(rf"(?m)^luxrelay_{pattern}\S* (\S+)$", self.page("metrics")))
        )


@pytest.fixture(scope="module")
def relays(
    tmp_path_factory: pytest.TempPathFactory, module_node: Any, eventually: Eventually
) -> Iterator[list[Relay]]:
    """A line of three that do not list each other, and a fourth that catches up from the first."""
    folder, owner, policies = tmp_path_factory.mktemp("providers"), signing_key(number=1), {}
    create_key_file(folder / "owner.pem", owner)
    for topic, writers in WRITERS.items():
        form = {"owner": {"type": "wallet", "value": address(owner)}, "writers": writers}
        (folder / "policy.json").write_text(json.dumps(form))
        done = run_command(
            "policy",
            "sign",
            folder / "policy.json",
            "--key",
            folder / "owner.pem",
            "--network",
            "test",
            "--topic",
            topic,
        )
        assert done.returncode == 0, done.stderr
        policies[topic] = done.stdout.strip()
    first, middle, last, puller = made = [
        Relay(type(module_node)(folder / name), policies) for name in "abcd"
    ]
    try:
        with ThreadPoolExecutor() as pool:
            list(pool.map(Relay.start, (first, last)))
            middle.node.sections["gossip"]["bootstrap"] = [
                first.place.gossip[0],
                last.place.gossip[0],
            ]
            puller.node.sections["sync"]["peers"] = [first.place.sync]
            list(pool.map(Relay.start, (middle, puller)))
        eventually(lambda: first.publish(OPEN, owner, b"ping") or last.stored(OPEN, owner))
        yield made
    finally:
        for each in made:
            each.node.kill()


@pytest.fixture
def spread(relays: list[Relay], eventually: Eventually) -> Callable[..., None]:
    """Waits until all relays have a sender's messages, which must pass the archive's rules."""

    def check(topic: str, key: SigningKey, count: int) -> None:
        eventually(lambda: all(len(each.stored(topic, key)) == count for each in relays))
        rules = ArchiveRules.of(map(relays[0].document, WRITERS), network="test")
        for h in (each.header for each in relays[-1].stored(topic, key)):
            fields = h.namespace_id, h.seq, h.timestamp, h.sender_pub_key, h.policy_hash
            assert rules.judge(h.encode(), *fields, topic_namespace(topic)).outcome == GOOD

    return check


@pytest.mark.long
def test_an_on_chain_payment_pays_until_it_is_used_up(relays: list[Relay], spread: Any) -> None:
    """Neither another key nor another amount makes more of it."""
    key, first, tx = signing_key(number=10), relays[0], "0x" + "33" * 32
    for each in relays:
        each.learn(
            "payment",
            address=address(key),
            chain_id=1,
            contract=CONTRACT,
            tx_hash=tx,
            log_index=0,
            amount=str(3 * PRICE),
        )
    fee = {
        "kind": "on_chain",
        "chainId": 1,
        "contract": CONTRACT,
        "txHash": tx,
        "logIndex": 0,
        "amount": str(3 * PRICE),
    }

    assert "not confirm the on-chain payment" in first.pub(signing_key(number=11), fee, "x").stderr
    assert first.pub(key, fee, "one", "two", "three").returncode == 0
    spread(OPEN, key, 3)
    assert "payment is used up" in relays[2].pub(key, fee, "four").stderr
    assert "payment is used up" in first.pub(key, fee | {"amount": PRICE}, "four").stderr
    assert "not confirm" in first.pub(key, fee | {"amount": 4 * PRICE}, "four").stderr


def test_a_voucher_pays_what_it_promises_up_to_the_deposit(
    relays: list[Relay], spread: Any
) -> None:
    """A running publisher goes on with a higher one."""
    key, channel = signing_key(number=20), b"\x44" * 32
    for each in relays:
        each.learn(
            "channel",
            address=address(key),
            id=channel.hex(),
            deposit=str(2 * PRICE),
            until_ms=FAR_MS,
        )
    payer = FeePayer(key, StateChannel(channel_id=channel, cumulative=PRICE), "test")
    with relays[0].publisher(key, payer) as publisher:
        publisher.publish(OPEN, "one")
        with pytest.raises(PublishError, match="voucher is used up"):
            publisher.publish(OPEN, "two")
        payer.use(StateChannel(channel_id=channel, cumulative=3 * PRICE))
        with pytest.raises(PublishError, match="not confirm a payment channel that covers"):
            publisher.publish(OPEN, "two")
        payer.use(StateChannel(channel_id=channel, cumulative=2 * PRICE))
        publisher.publish(OPEN, "two")
    spread(OPEN, key, 2)


def test_a_stake_under_a_known_root_may_publish(relays: list[Relay], spread: Any) -> None:
    """A root of one's own making, and a stake below the minimum, may not."""
    key = signing_key(number=30)

    def stake(amount: int) -> dict[str, object]:
        root = stake_node(stake_leaf(key_address(key.public_field), amount, FAR_MS), bytes(32))
        return {
            "kind": "stake",
            "amount": amount,
            "validUntil": FAR_MS,
            "root": root.hex(),
            "index": 0,
            "path": ["00" * 32],
        }

    for each in relays:
        for amount in (9, 10):
            each.learn("stake", root=stake(amount)["root"])
    assert "not confirm the stake's root" in relays[0].pub(key, stake(11), "x").stderr
    assert "below this relay's minimum" in relays[0].pub(key, stake(9), "x").stderr
    assert relays[0].pub(key, stake(10), "one").returncode == 0
    spread(OPEN, key, 1)


def test_a_token_gate_admits_holders(relays: list[Relay], spread: Any) -> None:
    """The first message, which each relay holds for its provider, has a blob to be fetched."""
    holder, poor, former = (signing_key(number=n) for n in (40, 41, 42))
    for each in relays:
        each.learn_balance(holder)
        each.learn_balance(poor, 4)
        each.learn_balance(former, until_ms=1000)
    relays[0].publish(GATED, holder, bytes(200_000), *[b"small"] * 20)
    spread(GATED, holder, 21)
    for key, words in ((poor, r"gate \(code 1003"), (former, "gate after 1000")):
        with pytest.raises(PublishError, match=words):
            relays[0].publish(GATED, key, b"x")


def test_named_writers_are_resolved(relays: list[Relay], spread: Any) -> None:
    """Each kind of name admits its key, also to an ordered view; a name not listed does not."""
    for number, (kind, name) in enumerate((NAMES | {"x509": "01"}).items(), 50):
        key = signing_key(number=number)
        for each in relays:
            each.learn("name", key=key.public_field.hex(), type=kind, name=name)
        relays[0].publish(NAMED, key, b"hello")
        spread(NAMED, key, 1)
    other = signing_key(number=59)
    relays[0].learn("name", key=other.public_field.hex(), type="ens", name="b.eth")
    with pytest.raises(PublishError, match=r"named writers \(code 1003"):
        relays[0].publish(NAMED, other, b"x")
    read = run_command(
        "sub",
        "--gateway",
        relays[2].place.gateway,
        NAMED,
        "--ordered",
        "--count",
        5,
    )
    assert read.stdout.count("hello") == 5, read.stderr


def test_providers_that_disagree_blame_no_peer(relays: list[Relay], eventually: Eventually) -> None:
    """The rest of the batch travels on; a relay that lists the first takes its word."""
    first, middle, last, puller = relays
    disputed, agreed = signing_key(number=60), signing_key(number=61)
    for each in relays:
        each.learn_balance(agreed)
    first.learn_balance(disputed)
    last.learn_balance(disputed)
    eventually(
        lambda: all(each.stored or each.expected_seq for each in first.offer(disputed, agreed))
    )
    eventually(lambda: middle.metric('verdicts_total{code="policy_violation"'))
    eventually(lambda: last.stored(GATED, agreed) and puller.stored(GATED, disputed))

    for each in (middle, last):
        assert not each.stored(GATED, disputed)
        assert not each.metric("(?:gossip|catch_up)_rejected_total")
        # A held message is judged again after gossip has let go of it, so only this counts it.
        assert not each.metric('verdicts_total{[^}]*verdict="reject"')


def test_a_hanging_provider_delays_only_its_messages(
    relays: list[Relay], spread: Any, eventually: Eventually
) -> None:
    """Another topic passes through the same relay, which warns and stays ready."""
    first, middle, last, _ = relays
    key = signing_key(number=70)
    for each in relays:
        each.learn_balance(key)
    (middle.folder / "hang").touch()
    try:
        first.publish(GATED, key, b"delayed")
        eventually(lambda: middle.metric("provider_held_messages"))
        first.publish(OPEN, key, b"free")
        spread(OPEN, key, 1)
        (receipt,) = middle.offer(signing_key(number=71))
        assert (receipt.verdict, receipt.code) == (VerdictKind.IGNORE, Code.UNCHECKABLE)
        assert receipt.retry_after_ms
        eventually(lambda: "holds: no answer within 0.5 s" in middle.page("healthz"))
        eventually(lambda: "the provider is failing" in (middle.folder / "log").read_text())
        assert middle.metric('provider_calls_total{method="holds",outcome="timeout"')
        assert not last.stored(GATED, key)
    finally:
        (middle.folder / "hang").unlink()
    spread(GATED, key, 1)


def test_a_relay_stops_while_its_provider_hangs_and_keeps_its_accounts(relays: list[Relay]) -> None:
    """The account needs more than 64 bits."""
    puller, key, channel = relays[3], signing_key(number=80), "55" * 32
    puller.learn(
        "channel", address=address(key), id=channel, deposit=str(3 * PRICE), until_ms=FAR_MS
    )
    fee = {"kind": "state_channel", "channelId": channel, "cumulative": 3 * PRICE}
    assert puller.pub(key, fee, "one", "two", "three").returncode == 0
    (puller.folder / "hang").touch()
    assert puller.offer(key)[0].code == Code.UNCHECKABLE

    code = puller.node.stop()
    (puller.folder / "hang").unlink()
    puller.start()

    assert code == 0
    assert "voucher is used up" in puller.pub(key, fee, "four").stderr


def test_a_provider_that_cannot_load_is_reported(new_node: Callable[[str], Any]) -> None:
    """By `node check`, with the line, and by `node run`."""
    node = new_node("relay")
    for name, words in (
        ("absent", "no such entry point in the group luxrelay.providers"),
        ("absent:Provider", r"ModuleNotFoundError \(absent\)"),
        ("sys:exit", "SystemExit"),
        ("builtins:str", "none of the methods holds"),
    ):
        node.sections["provider"] = {"entry_point": name}
        node.write_config()
        done = run_command("node", "check", "--config", node.config)
        assert done.returncode == 1
        assert re.search(rf"{words}.*relay.toml:\d+", done.stderr), done.stderr
    code, said = node.run_to_end()
    assert code == 1
    assert "cannot load the provider builtins:str" in said
