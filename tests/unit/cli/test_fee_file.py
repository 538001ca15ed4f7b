"""Mistakes in the file of --fee are named before anything is sent."""

import json
from pathlib import Path

import pytest

from luxrelay.client.fee_file import read_fee
from luxrelay.errors import InputError
from luxrelay.testing.messages import signing_key

VOUCHER = {"kind": "state_channel", "network": "test", "channelId": "11" * 32, "cumulative": 1}
STAKE = {"kind": "stake", "network": "test", "amount": 1, "validUntil": 1, "root": "11" * 32}


@pytest.mark.parametrize(
    ("form", "words"),
    [
        ([], "one of on_chain, state_channel, stake"),
        (VOUCHER | {"cumulative": 1e18}, "cumulative: expected a whole number"),
        (VOUCHER | {"cumulative": True}, "cumulative: expected a whole number"),
        (VOUCHER | {"channelId": "11"}, "32 bytes"),
        (VOUCHER | {"network": "Test"}, "network name"),
        (VOUCHER | {"amount": 1}, "unknown key 'amount'"),
        (STAKE, "missing key 'index'"),
        (STAKE | {"index": 0, "path": "11"}, "path: expected a list"),
        (STAKE | {"index": 0, "path": []}, "does not lead from the payer"),
    ],
)
def test_a_mistake_is_named(form: object, words: str, tmp_path: Path) -> None:
    """With the file."""
    (tmp_path / "fee.json").write_text(json.dumps(form))
    with pytest.raises(InputError, match=f"{words}.*fee.json"):
        read_fee(tmp_path / "fee.json", signing_key())
