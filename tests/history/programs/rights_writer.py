"""Publishes under policies, fees and gates, at each relay in turn, and takes no for an answer."""

import time
from itertools import cycle
from pathlib import Path

from luxrelay import connect
from luxrelay.bus import (
    CiphertextType,
    FeePayer,
    Identity,
    IdentityType,
    MsgHeader,
    OnChain,
    Stake,
    StateChannel,
    TFHECiphertext,
    topic_namespace,
)
from luxrelay.bus.fees.fee import Prepaid, stake_leaf
from luxrelay.bus.policies.authorization import key_address
from luxrelay.client import LaneSigner
from luxrelay.errors import LuxRelayError

from ..rights import FAR_MS, KEYS, NETWORK, SEALED, now_ms
from .common import SETTINGS, asked_to_stop, tell

PERIOD_MS, MESSAGES = 4000, 4
"""New credit pays for fewer messages than are offered in its period, so a cut overdraws it."""


def fee_of(sender):
    key, period = KEYS[sender], now_ms() // PERIOD_MS
    if sender == "quota":
        body = Prepaid(
            owner=Identity(IdentityType.RAW_KEY, key.public_field),
            namespace_id=bytes(20),
            messages=MESSAGES,
            bytes_total=10_000,
            expires_at=FAR_MS,
            nonce=period.to_bytes(16),
            issuer=KEYS["issuer"].public_field,
        ).issued_by(KEYS["issuer"], NETWORK)
    elif sender == "voucher":
        body = StateChannel(channel_id=period.to_bytes(32), cumulative=MESSAGES)
    elif sender == "payment":
        place = {"chain_id": 1, "contract": bytes(20), "log_index": 0}
        body = OnChain(**place, tx_hash=period.to_bytes(32), amount=MESSAGES)
    elif sender == "stake":
        root = stake_leaf(key_address(key.public_field), 10, FAR_MS)
        body = Stake(amount=10, valid_until=FAR_MS, root=root, index=0, path=())
    else:
        return None
    return FeePayer(key, body, NETWORK)


def publish(client, sender, topic):
    """A sequence is used again only after a refusal, so no slot has two contents."""
    parent, file = topic_namespace(topic), Path(SETTINGS["home"], sender)
    seq = (file.stat().st_size if file.exists() else 0) + 1
    signer = LaneSigner(
        KEYS[sender],
        parent,
        policy_hash=bytes.fromhex(client.policy(parent)["policyHashes"][0][2:]),
        bound_network=SETTINGS["bound"],
        next_seq=seq,
        fee=fee_of(sender),
    )
    secret = TFHECiphertext(type=CiphertextType.U64, data=b"opaque") if topic == SEALED else None
    message = signer.sign(f"{sender}.{seq} ".encode(), now_ms(), ciphertext=secret)
    with file.open("ab") as count:
        count.truncate(seq)
        (receipt,) = client.publish([message], replicas=2, wait_s=2)
        if receipt.stored:
            header = MsgHeader.decode(message.header)
            tell("acknowledged", sender=sender, id=header.content_id.hex(), dated=header.timestamp)
        else:
            count.truncate(seq - 1)
            tell("refused", sender=sender, code=receipt.code)


def main():
    relays = [connect(x, SETTINGS["token"], timeout_s=5).client() for x in SETTINGS["relays"]]
    for client in cycle(relays):
        if asked_to_stop():
            return
        try:
            for sender, topic in SETTINGS["senders"]:
                publish(client, sender, topic)
        except LuxRelayError as error:
            tell("error", text=str(error)[:200])
        time.sleep(0.4)


if __name__ == "__main__":
    main()
