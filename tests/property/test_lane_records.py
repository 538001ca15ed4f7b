"""A relay that keeps lane records gives the verdicts of one that asks every rule each time."""

import random
from collections import Counter
from contextlib import ExitStack
from dataclasses import replace
from functools import partial

import pytest
from tests.support.ingest import IngestPaths, plain_validator
from tests.unit.node.core.topics.test_policy_store import trust

from luxrelay.bus import Code, MsgHeader, lane, sender_address, sha3_commitment, topic_namespace
from luxrelay.bus.policies.closure import Closure
from luxrelay.bus.policies.registry import PoliciesInForce
from luxrelay.bus.policy import Identity, IdentityType, WritersMode, default_policy_hash
from luxrelay.bus.rules.limits import Layer, LimitConfig, Rate
from luxrelay.bus.topics.patterns import TopicPattern
from luxrelay.errors import GatewayError
from luxrelay.node.core.access.auth import Caller, Scope
from luxrelay.node.core.access.topic_limit import TopicLimit
from luxrelay.node.core.caller_request import CallerRequest
from luxrelay.node.core.commit.batch import Batch, Origin
from luxrelay.node.core.commit.lanes import RECORDS_MAX, LaneTerms
from luxrelay.node.core.commit.rates import NodeRates
from luxrelay.node.core.commit.validate import StoreKnowledge, ValidatorConfig
from luxrelay.node.core.config import GatewayConfig
from luxrelay.node.core.limits.client_rates import Rates
from luxrelay.node.core.topics.directory import TopicDirectory
from luxrelay.node.core.topics.hosted import HostedNamespaces
from luxrelay.node.core.topics.name_table import NameTable
from luxrelay.node.core.topics.policy_store import PolicyStore
from luxrelay.node.store import Durability, RelayStore, RelayStoreConfig
from luxrelay.sync import PublishItem
from luxrelay.testing.cases.policy_sync import version
from luxrelay.testing.cases.validity import header as late_header
from luxrelay.testing.messages import NAMESPACE, signing_key

START_MS = 1_704_067_200_000
NAME = "/devices/1/one"
BY_PATTERN = topic_namespace(NAME)
KEYS = [signing_key(number=each) for each in (2, 3, 4)]
OPERATOR = Caller(key=b"o", scopes=frozenset({Scope.PUBLISH}), name="operator")
CALLERS = [
    OPERATOR,
    OPERATOR,
    replace(OPERATOR, key=b"s", senders=frozenset({sender_address(KEYS[0].public_field)})),
    replace(OPERATOR, key=b"u", name="user", topics=TopicLimit.of([NAME], [])),
    replace(OPERATOR, key=b"v", name="other", topics=TopicLimit.of(["/other"], [])),
    Caller(key=b"anonymous", scopes=OPERATOR.scopes),
]
PEERS = ["listed gossip", "unlisted gossip", "listed history", "unlisted history"]
LIMITS = LimitConfig(sender=Rate(1, burst_messages=6), trusted_skip=frozenset({Layer.SENDER}))


class Relay:
    def __init__(self, folder, stack, records_max):
        self.now_ms = START_MS
        config = RelayStoreConfig.small()
        config = replace(config, durability=Durability.OS, namespace_quotas={BY_PATTERN: 12_000})
        self.store = stack.enter_context(RelayStore.open(folder, config, now_ms=START_MS))
        table = NameTable()
        self.names = TopicDirectory(self.store, table=table)
        hosted = HostedNamespaces(patterns=[TopicPattern.parse("/devices/**")], names=table)
        self.unsigned = PoliciesInForce({}, None)
        self.unsigned.derived = hosted.default_hashes
        self.chains = PolicyStore(now_ms=lambda: self.now_ms)
        self.rates = NodeRates(LIMITS, lambda: self.now_ms / 1000)
        self.validator = plain_validator(
            StoreKnowledge(self.store),
            self.unsigned,
            ValidatorConfig(
                ttl_ms=600_000,
                configured_peers=frozenset({b"listed"}),
                lane_records_max=records_max,
            ),
            lambda: self.now_ms,
            signed=self.chains.history,
            rates=self.rates,
        )
        stack.callback(self.validator.close)
        self.paths = IngestPaths(
            self.store, self.validator, lambda: self.now_ms, hosted=hosted, names=self.names
        )

    def take(self, source, items, names):
        """Return the code and the reason of each verdict."""
        ingest, clients = self.paths.ingest, self.paths.client_ingest
        with self.names.giving(names):
            if isinstance(source, Caller):
                rates, decode = Rates(GatewayConfig()), partial(Batch.from_items, items)
                request = CallerRequest(source, rates, decode, 0, None, prepaid=1, hold=0)
                try:
                    checked = clients.check(request.read())
                except GatewayError as error:
                    return [(error.code, error.what)]
                found = clients.commit([checked]).verdicts
            else:
                batch, (peer, way) = Batch.from_items(items), source.split()
                batch.sources, batch.unlisted = [peer.encode()] * len(batch), peer == "unlisted"
                found = ingest.ingest(
                    batch, Origin["GOSSIP" if way == "gossip" else "SYNC"]
                ).verdicts
        return [(each.code, each.reason) for each in found]


class Story:
    """Draws messages, and the changes between them."""

    def __init__(self, seed, relays):
        self.rng, self.relays, self.versions = random.Random(seed), relays, []
        self.now_ms, self.sent, self.late = START_MS, [], []
        self.change_settings()

    def items(self):
        rng = self.rng
        if self.sent and rng.random() < 0.05:
            return rng.choice(self.sent)
        parent, key = rng.choice([NAMESPACE, NAMESPACE, BY_PATTERN]), rng.choice(KEYS[:2] + KEYS)
        name = rng.choice([lane(parent, key.public_field)] * 8 + [parent, lane(parent, b"\1" * 33)])
        hashes = [default_policy_hash(parent)]
        hashes += [each.policy.policy_hash for each in self.versions if parent == NAMESPACE]
        policy_hash = rng.choice(hashes[-3:] + hashes[-1:] * 2)
        seq, items = self.relays[0].store.head(name).latest_seq, []
        for _ in range(rng.choice([1, 1, 3])):
            seq, blob = max(1, seq + rng.choice([1] * 9 + [0, 3, 2000])), rng.randbytes(200)
            header = MsgHeader(
                namespace_id=name,
                seq=seq,
                timestamp=self.now_ms + rng.choice([0] * 6 + [-20_000, 20_000, -90_000, 90_000]),
                blob_commitment=sha3_commitment(blob),
                blob_len=len(blob),
                policy_hash=policy_hash,
            )
            header = key.sign_header(header)
            if rng.random() < 0.05:
                header = replace(header, signature=bytes(len(header.signature)))
            blob = blob if rng.random() < 0.97 else bytes(len(blob))
            items.append(PublishItem(header=header.encode(), blob=blob, parent_id=parent))
        self.sent.append(items)
        return items

    def change_clock(self):
        self.now_ms += self.rng.choice([1_000, 10_000, 10_000, 40_000, -5_000])
        for each in self.relays:
            each.now_ms = self.now_ms

    def change_policy(self):
        rng, rules = self.rng, {"burst_messages": self.rng.choice([2, 300])}
        if rng.random() < 0.7:
            keys = sorted(each.public_field for each in rng.sample(KEYS, 2))
            writers = tuple(Identity(IdentityType.RAW_KEY, each) for each in keys)
            rules |= {"writers_mode": WritersMode.ALLOWLIST, "writers": writers}
        start_ms = self.now_ms + rng.choice([-70_000, 0, 15_000, 50_000])
        start_ms = max([start_ms, *(each.activation_ms + 1 for each in self.versions)])
        document = version(len(self.versions) + 1, start_ms=start_ms, **rules)
        seq = max([rng.choice([0, 0, 4]), *(each.activation_seq for each in self.versions)])
        self.versions.append(replace(document, activation_seq=seq).signed_by(signing_key(number=1)))
        for each in self.relays:
            trust(each.chains, *self.versions)

    def close_lanes(self):
        if len(self.versions) > 1 and self.versions[-1].activation_ms < self.now_ms - 70_000:
            # Of two late messages of each sender, the owner lists the first.
            earlier, last = self.versions[-2:]
            seqs = [3_000 + len(self.sent) * 2 + each for each in (0, 1)]
            late = [
                late_header(x, earlier, last.activation_ms - 1, seq)
                for x in (2, 3, 4)
                for seq in seqs
            ]
            self.late = [
                PublishItem(header=x.encode(), blob=b"hello", parent_id=NAMESPACE) for x in late
            ]
            listed = frozenset(each.content_id for each in late[::2])
            closure = Closure(last.policy.policy_hash, 0, {}, listed)
            parts = [x.encode() for x in closure.sign(signing_key(number=1), "test", NAMESPACE)]
            for each in self.relays:
                each.chains.publish(NAMESPACE, parts, self.now_ms, backdate=True)

    def change_settings(self):
        topics = self.rng.choice([[NAMESPACE], [NAMESPACE], []])
        limits = replace(LIMITS, sender=Rate(1, burst_messages=self.rng.choice([2, 20])))
        for each in self.relays:
            each.unsigned.replace({x: frozenset({default_policy_hash(x)}) for x in topics}, None)
            each.rates.reconfigure(limits)

    def change_store(self):
        name = lane(BY_PATTERN, self.rng.choice(KEYS).public_field)
        for each in self.relays:
            each.store.skip_to(name, BY_PATTERN, each.store.head(name).latest_seq + 2)
            each.store.expire(self.now_ms, self.now_ms / 1000)
            each.names.sweep()

    def change(self):
        changes = [self.change_clock] * 8 + [self.close_lanes] * 2
        changes += [self.change_policy, self.change_settings, self.change_store]
        self.rng.choice(changes)()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(1, 5))
def test_records_change_no_verdict(tmp_path, monkeypatch, seed):
    codes = Counter()
    with ExitStack() as stack:
        sizes = RECORDS_MAX, 3, 0
        relays = kept, few, none = [Relay(tmp_path / str(x), stack, x) for x in sizes]
        story = Story(seed, relays)
        for step in range(400):
            if story.rng.random() < 0.25:
                story.change()
            source = story.rng.choice(CALLERS + PEERS)
            sent = source, story.items(), story.rng.choice([[NAME], []])
            if story.late:
                sent, story.late = ("listed history", story.late, []), []
            with monkeypatch.context() as patch:
                patch.setattr(LaneTerms, "clear", lambda *_: None)  # every rule, every time
                expected = none.take(*sent)
            assert kept.take(*sent) == few.take(*sent) == expected, (step, source)
            codes.update(code for code, _ in expected)
        assert kept.store.tree_root() == none.store.tree_root()
        assert kept.rates.refused() == none.rates.refused()
        assert [len(each.validator._lanes) for each in (few, none)] == [3, 0]
    met = {Code.POLICY_VIOLATION, Code.WRONG_TOPIC, Code.TIMESTAMP_INVALID, "gateway.scope"}
    assert codes[Code.OK] > 50
    assert codes.keys() >= met | {Code.INVALID_SIGNATURE, Code.RATE_LIMITED}
