"""The accounts of on-chain payments and payment channels."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import count
from pathlib import Path

import pytest
from tests.unit.node.test_fees import ISSUER, NETWORK, NOW, PAYER, SENDER, paid, quota

from luxrelay._relay.fees import FeeCollector
from luxrelay._relay.provider.config import ProviderConfig
from luxrelay._relay.provider.verifiers import verifiers_of
from luxrelay.bus import Code, FeePayer, MsgHeader, OnChain, SigningKey, StateChannel
from luxrelay.bus.constants import MAX_U64
from luxrelay.bus.fee import FeeBody
from luxrelay.store import RelayStore, RelayStoreConfig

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
