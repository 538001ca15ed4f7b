"""Default rates do not apply to tokens and configured peers; chosen and signed rates do."""

from dataclasses import replace

import pytest
from tests.support.ingest import plain_validator

from luxrelay.base.limits.peer_meter import PeerMeter
from luxrelay.bus import MsgHeader, SigningKey, lane, topic_namespace
from luxrelay.bus.policies.registry import record_of
from luxrelay.bus.policy import default_policy
from luxrelay.bus.rules.limits import Rate
from luxrelay.bus.rules.validity import PolicyHistory
from luxrelay.node.config.loading import parse_config
from luxrelay.node.core.commit.batch import Batch, Origin
from luxrelay.node.core.commit.rates import NodeRates
from luxrelay.node.core.commit.validate import StoreKnowledge, ValidatorConfig
from luxrelay.node.store import RelayStore, RelayStoreConfig

NOW = 1_704_067_200_000
PARENT = topic_namespace("/chat/1/room")
POLICY = default_policy(PARENT)
SIGNED = replace(POLICY, messages_per_second=4, burst_messages=4)
NAMED, OTHER = b"named", b"other"
BURST = 6


def config_with(text, tmp_path, environ=None):
    text = f'[node]\ndata_dir = "data"\n{text}'
    return parse_config(text, source="relay.toml", base=tmp_path, environ=environ)


def history(parent):
    return PolicyHistory(parent, (record_of(SIGNED),))


@pytest.fixture
def accepted(tmp_path):
    """Count the accepted messages of each source, with the clock stopped."""
    with RelayStore.open(tmp_path / "store", RelayStoreConfig.small(), now_ms=NOW) as store:

        def count(text, *batches, policy=POLICY):
            small = dict.fromkeys(("namespace", "sender"), Rate(BURST / 3))
            rates = NodeRates(
                replace(config_with(text, tmp_path).limits, **small), lambda: 0.0, NAMED.__eq__
            )
            validator = plain_validator(
                StoreKnowledge(store),
                {PARENT: frozenset({policy.policy_hash})},
                ValidatorConfig(ttl_ms=600_000),
                lambda: NOW,
                rates=rates,
                signed=history if policy is SIGNED else lambda _: None,
            )
            found = {}
            for sources in batches:
                batch = Batch(trusted=sources == ["token"])
                for source in sources:
                    key = SigningKey.generate()
                    for seq in range(1, 21):
                        header = MsgHeader(
                            namespace_id=lane(PARENT, key.public_field),
                            seq=seq,
                            timestamp=NOW,
                            blob_commitment=bytes(32),
                            blob_len=0,
                            policy_hash=policy.policy_hash,
                        )
                        peer = b"" if isinstance(source, str) else source
                        batch.add(key.sign_header(header), PARENT, source=peer)
                verdicts = validator.check(batch, Origin.GOSSIP if peer else Origin.CLIENT)
                for index, source in enumerate(sources):
                    found[source] = sum(v.accepted for v in verdicts[20 * index :][:20])
            validator.close()
            return found

        yield count


def test_trusted_sources_neither_meet_nor_use_up_the_default_rates(accepted):
    found = accepted("", ["token"], [NAMED], ["anonymous"], [OTHER])
    assert found == {"token": 20, NAMED: 20, "anonymous": BURST, OTHER: 0}


@pytest.mark.parametrize("sources", [[NAMED, OTHER], [OTHER, NAMED]])
def test_an_untrusted_peer_gains_nothing_from_sharing_a_batch(accepted, sources):
    assert accepted("", sources) == {NAMED: 20, OTHER: BURST}


@pytest.mark.parametrize("key", ["namespace_messages_per_s", "sender_messages_per_s"])
@pytest.mark.parametrize("source", ["token", NAMED])
def test_a_rate_that_the_file_sets_applies_to_everybody(accepted, key, source):
    assert accepted(f"[limits]\n{key} = 500", [source]) == {source: BURST}


def test_the_rate_of_a_signed_policy_is_shared_by_everybody(accepted):
    found = accepted("", ["token"], [NAMED], [OTHER], policy=SIGNED)
    assert found == {"token": 4, NAMED: 0, OTHER: 0}


@pytest.mark.parametrize(
    ("environ", "named"), [({}, True), ({"LUXRELAY_LIMITS_PEER_MESSAGES_PER_S": "1000"}, False)]
)
def test_only_a_named_peer_skips_the_default_peer_rate(tmp_path, environ, named):
    meter = PeerMeter(known_hosts=["10.0.0.1"], known_peers=[NAMED])
    meter.connected(NAMED, "10.0.0.1")
    meter.connected(OTHER, "10.0.0.1")
    meter.names_us(OTHER, "10.0.0.1")
    rates = NodeRates(config_with("", tmp_path, environ).limits, lambda: 0.0, meter.is_named)
    assert rates.admit_all(NAMED, 5_000, 0) is named
    assert not rates.admit_all(OTHER, 5_000, 0)


def test_the_report_of_rates_tells_trusted_from_untrusted(tmp_path):
    config = config_with("[limits]\nsender_messages_per_s = 7", tmp_path)
    shown = NodeRates(config.limits, lambda: 0.0).public()
    assert (shown["senderMessagesPerS"], shown["namespaceMessagesPerS"]) == (7, 0)
    assert shown["untrustedNamespaceMessagesPerS"] == 500
    assert "untrustedSenderMessagesPerS" not in shown


def test_known_callers_meet_only_the_sync_port_s_limits_that_are_set(tmp_path):
    exempt = config_with("", tmp_path).sync_limits.known_exempt
    written = config_with("[sync]\npeer_bytes_per_s = 1048576", tmp_path).sync_limits.known_exempt

    assert {"out_bytes_per_s", "peer_requests_per_s"} < written < exempt
    assert exempt - written == {"peer_bytes_per_s"}
