"""What KZG proofs can cost a relay, counted in calls of the library."""

from collections.abc import Iterator
from contextvars import copy_context
from functools import cache
from pathlib import Path
from unittest.mock import Mock

import pytest
from tests.support.ingest import plain_validator
from tests.unit.node.core.commit.conftest import HEADERS, NOW, PARENT, Bench

from luxrelay.base.limits.cost import CostConfig, Payer
from luxrelay.base.limits.metering import PAYER, SharedMeter
from luxrelay.base.limits.peer_meter import PeerMeter
from luxrelay.bus import Code, MsgHeader, VerdictKind
from luxrelay.bus.constants import FLAG_KZG_COMMITMENT, MAX_BLOB_BYTES
from luxrelay.bus.crypto import kzg
from luxrelay.bus.crypto.kzg_blob import attach_proofs, claimed
from luxrelay.bus.policy import default_policy
from luxrelay.bus.verdict import ACCEPTED
from luxrelay.node.core.commit.validate import StoreKnowledge, ValidatorConfig
from luxrelay.node.core.limits.meters import Meters
from luxrelay.node.core.provider.checks import AwaitingProvider
from luxrelay.node.store import RelayStore
from luxrelay.sync import PublishItem
from luxrelay.sync.messages import WireMessage

pytestmark = pytest.mark.slow
VERIFY = "verify_blob_kzg_proof_batch"
TWO_PROOFS = CostConfig(stranger_burst_us=5_000)


@cache
def good() -> bytes:
    return attach_proofs(b"k" * 500)


def forged() -> bytes:
    return good()[:-48] + good()[-96:-48]  # a valid point, so the pairing has to decide


@pytest.fixture
def library(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """The real library, with its calls recorded."""
    good()
    real, setup = kzg._load()
    watched = Mock(wraps=real)
    monkeypatch.setattr(kzg, "_load", lambda: (watched, setup))
    return watched


def calls(library: Mock) -> list[str]:
    return [name for name, *_ in library.method_calls]


@pytest.fixture
def bench(tmp_path: Path) -> Iterator[Bench]:
    with RelayStore.open(tmp_path, now_ms=NOW) as store:
        policies = {PARENT: frozenset({default_policy(PARENT).policy_hash})}
        config = ValidatorConfig(ttl_ms=600_000, kzg=True)
        meters = Meters(SharedMeter(TWO_PROOFS, lambda: 0.0), PeerMeter(TWO_PROOFS, lambda: 0.0))
        meters.peers.connected(b"other", "127.0.0.2")
        validator = plain_validator(
            StoreKnowledge(store), policies, config, lambda: NOW, meters=meters
        )
        yield Bench(store, validator)
        validator.close()


def header(bench: Bench, blob: bytes, seq: int = 1, **changes: object) -> bytes:
    commitment, size = claimed(blob) or pytest.fail("malformed")
    fields = {"flags": FLAG_KZG_COMMITMENT, "blob_commitment": commitment, "blob_len": size}
    return bench.header(seq, b"", **(fields | changes)).encode()


def publish(bench: Bench, *messages: tuple[bytes, bytes]) -> list[int]:
    items = [PublishItem(header=each, blob=blob, parent_id=PARENT) for each, blob in messages]
    return [each.code for each in bench.client_ingest.publish(items)]


def test_a_wrong_proof_of_2_mib_costs_one_verification(bench: Bench, library: Mock) -> None:
    blob = b"k" * MAX_BLOB_BYTES + b"\x11" + good()[-48:] * 34

    assert publish(bench, (header(bench, blob), blob)) == [Code.BLOB_MISMATCH]
    assert calls(library) == [VERIFY]


def test_no_proofs_or_no_signature_cost_nothing(bench: Bench, library: Mock) -> None:
    signed = header(bench, good())
    unsigned = signed[:-10] + bytes([signed[-10] ^ 1]) + signed[-9:]

    codes = publish(bench, (signed, good()[:500]), (unsigned, forged()))

    assert codes == [Code.BLOB_MISMATCH, Code.INVALID_SIGNATURE]
    assert calls(library) == []


def test_a_client_pays_first(bench: Bench, library: Mock) -> None:
    context = copy_context()
    context.run(PAYER.set, Payer.at("127.0.0.1"))

    codes = context.run(publish, bench, *[(header(bench, good()), forged())] * 9)

    assert codes == [Code.BLOB_MISMATCH] * 2 + [Code.RATE_LIMITED] * 7
    assert calls(library) == [VERIFY] * 2


def test_a_peer_pays_first_and_cannot_keep_the_original_out(bench: Bench, library: Mock) -> None:
    signed = header(bench, good())

    verdicts = bench.gossip_ingest.read([bench.validate(bench.envelope(signed, forged()))] * 9)

    assert verdicts == [VerdictKind.REJECT] * 2 + [VerdictKind.IGNORE] * 7
    assert calls(library) == [VERIFY] * 2
    honest = bench.validate(bench.envelope(signed, good()), peer=b"other")
    assert bench.gossip_ingest.read([honest]) == [VerdictKind.ACCEPT]


def test_a_message_held_for_the_provider_pays_for_its_proof_once(bench: Bench) -> None:
    waiting = AwaitingProvider(VerdictKind.IGNORE, Code.UNCHECKABLE, answered=lambda: True)
    confirm = Mock(side_effect=[(waiting, None)] * 2 + [(ACCEPTED, None)] * 2)
    bench.ingest.validator._provider = Mock(for_batch=lambda *_: confirm)
    signed = [header(bench, good(), seq) for seq in (1, 2)]
    bench.gossip_ingest.read([bench.validate(bench.envelope(each, good())) for each in signed])
    assert bench.gossip_ingest.held.count == 2

    bench.gossip_ingest.release_held()

    assert all(bench.store.has(MsgHeader.decode(each).content_id) for each in signed)
    assert confirm.call_count == 4


def test_a_second_copy_with_a_wrong_proof_is_not_forwarded(bench: Bench) -> None:
    signed = header(bench, good())
    first = bench.validate(bench.envelope(signed, None, topic=HEADERS), topic=HEADERS)
    assert bench.gossip_ingest.read([first]) == [VerdictKind.ACCEPT]
    bench.ingest.history(PARENT, [WireMessage(signed, good())])

    second = bench.validate(bench.envelope(signed, forged()))

    assert bench.gossip_ingest.read([second]) == [VerdictKind.REJECT]


def test_a_page_of_history_ends_at_its_first_wrong_proof(bench: Bench, library: Mock) -> None:
    page = [WireMessage(header(bench, good(), seq), forged()) for seq in range(1, 10)]

    verdicts = bench.ingest.history(PARENT, page)

    assert [each.kind for each in verdicts] == [VerdictKind.REJECT] + [VerdictKind.IGNORE] * 8
    assert calls(library) == [VERIFY]


def test_appended_zeros_cannot_take_the_commitment_of_a_blob(bench: Bench) -> None:
    padded = good()[:500] + bytes(5000) + good()[500:]
    stolen = header(bench, good(), blob_len=5500)

    assert publish(bench, (stolen, padded)) == [Code.BLOB_MISMATCH]
    assert publish(bench, (header(bench, padded), padded)) == [Code.OK]
