"""The accounts of on-chain payments and payment channels."""

from collections.abc import Iterator
from itertools import count
from pathlib import Path

import pytest
from tests.unit.node.core.commit.test_fees import ISSUER, NETWORK, NOW, PAYER, SENDER, paid, quota

from luxrelay.bus import Code, FeePayer, MsgHeader, OnChain, SigningKey, StateChannel
from luxrelay.bus.constants import MAX_U64
from luxrelay.bus.fees.fee import FeeBody
from luxrelay.node.core.commit.fees import FeeCollector, is_fee_document
from luxrelay.node.core.provider.config import ProviderConfig
from luxrelay.node.core.provider.verifiers import verifiers_of
from luxrelay.node.store import RelayStore, RelayStoreConfig

DAY_MS = 86_400_000


class Relay:
    """Fees at a price of 1, with memory for two accounts."""

    def __init__(self, store: RelayStore) -> None:
        self.store, self.now, self._seqs = store, NOW, count(1)
        self.restart()

    def restart(self) -> None:
        self.fees = FeeCollector(
            NETWORK,
            self.store.documents,
            issuers=[ISSUER.public_field],
            verifiers=verifiers_of(NETWORK, ProviderConfig(), ["paid", "channel"]),
            accounts_max=2,
            steady_ms=lambda: self.now,
        )

    def header(self, body: FeeBody, key: SigningKey = PAYER) -> MsgHeader:
        header = paid(next(self._seqs), quota(1))
        return SENDER.sign_header(FeePayer(key, body, NETWORK).pay(header, SENDER.public_field))

    def pay(self, body: FeeBody, key: SigningKey = PAYER, ends_ms: int = MAX_U64) -> Code:
        header = self.header(body, key)
        verdict = self.fees.reserve(header, self.now, ends_ms)
        if verdict.accepted:
            self.fees.settle([(header, True)])
        return verdict.code


@pytest.fixture
def relay(tmp_path: Path) -> Iterator[Relay]:
    with RelayStore.open(tmp_path, RelayStoreConfig.small(), now_ms=NOW) as store:
        yield Relay(store)


def voucher(cumulative: int) -> StateChannel:
    return StateChannel(channel_id=bytes(32), cumulative=cumulative)


def payment(number: int) -> OnChain:
    return OnChain(chain_id=1, contract=bytes(20), tx_hash=bytes(32), log_index=number, amount=1)


def test_two_payers_with_one_channel_id_have_their_own_credit(relay: Relay) -> None:
    assert relay.pay(voucher(3)) is Code.OK
    assert [relay.pay(voucher(1), SENDER) for _ in range(2)] == [Code.OK, Code.FEE_TOO_LOW]
    assert [relay.pay(voucher(3)) for _ in range(3)] == [Code.OK, Code.OK, Code.FEE_TOO_LOW]


def test_a_payment_confirmed_for_two_payers_is_spent_once(relay: Relay) -> None:
    assert [relay.pay(payment(0), key) for key in (PAYER, SENDER)] == [Code.OK, Code.FEE_TOO_LOW]


@pytest.mark.parametrize("body", [voucher(1), payment(0)])
def test_spent_credit_stays_spent_when_its_end_is_extended(relay: Relay, body: FeeBody) -> None:
    assert relay.pay(body, ends_ms=NOW + 1) is Code.OK
    for _ in range(2):
        relay.now += DAY_MS
        relay.fees.forget(relay.now)
    relay.restart()
    assert relay.pay(body, ends_ms=relay.now + DAY_MS) is Code.FEE_TOO_LOW


def test_payments_without_an_end_lock_nobody_out(relay: Relay) -> None:
    assert relay.fees.reserve(relay.header(payment(5)), NOW).accepted  # stays in flight
    assert {relay.pay(payment(number)) for number in range(5)} == {Code.OK}
    assert {relay.pay(payment(number)) for number in range(6)} == {Code.FEE_TOO_LOW}
    assert relay.pay(quota(1)) is Code.OK


def test_at_the_limit_known_credit_and_quotas_still_pay(
    relay: Relay, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("luxrelay.node.core.provider.credit.STORED_MAX", 1)
    monkeypatch.setattr("luxrelay.node.store.documents._PAGE", 1)
    assert relay.pay(voucher(2)) is Code.OK
    relay.restart()
    codes = [relay.pay(body) for body in (payment(0), voucher(2), quota(1))]
    assert codes == [Code.RATE_LIMITED, Code.OK, Code.OK]
    relay.restart()
    assert relay.pay(quota(1)) is Code.FEE_TOO_LOW
    assert [is_fee_document(*each) for each in relay.store.documents.items()] == [True, True]
