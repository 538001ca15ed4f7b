"""`FeePayer`: attaches a fee proof of any kind to each message."""

from dataclasses import replace

from luxrelay.bus.crypto.schemes import SCHEMES, SIGNATURE_FLAGS
from luxrelay.bus.fees.fee import FEE_SCHEMES, FeeBody, FeeProof, Stake, StateChannel
from luxrelay.bus.header import MsgHeader
from luxrelay.bus.keys import SigningKey
from luxrelay.bus.policies.authorization import key_address
from luxrelay.bus.policies.signed_policy import NETWORK_PATTERN
from luxrelay.errors import BusArgumentError


class FeePayer:
    """Pays every message from one payment, voucher, stake or quota; relays count what is spent.

    It never raises a voucher by itself, so no relay can make it promise more than its owner chose.

    Args:
        key: The payer's Ed25519 or secp256k1 key, which may differ from the sender's.
        body: What pays. A voucher is signed here.
        network: Name of the network.

    Raises:
        BusArgumentError: the key cannot pay, the name is invalid, or the stake is not the key's.
    """

    def __init__(self, key: SigningKey, body: FeeBody, network: str) -> None:
        if key.public_field[0] not in FEE_SCHEMES:
            raise BusArgumentError("a payer must sign with Ed25519 or secp256k1", where="FeePayer")
        if not NETWORK_PATTERN.fullmatch(network):
            raise BusArgumentError(
                "a network name must have 1 to 32 characters of a-z 0-9 -", where="FeePayer"
            )
        self._key = key
        self._network = network
        self.use(body)

    def use(self, body: FeeBody) -> None:
        """Pay what is signed from now on with ``body``, such as a higher voucher; thread-safe."""
        address = key_address(self._key.public_field) or b""
        if isinstance(body, Stake) and not body.leads_to_root(address):
            raise BusArgumentError(
                f"the stake's path does not lead from the payer {address.hex()} to the root",
                where="FeePayer",
            )
        if isinstance(body, StateChannel):
            body = body.signed_by(self._key, self._network)
        self._body = body

    def pay(self, header: MsgHeader, sender: bytes) -> MsgHeader:
        """Return the header with a fee proof, for the key with field ``sender`` to sign next."""
        return with_fee(header, sender, self._body, self._key, self._network)


def with_fee(
    header: MsgHeader, sender: bytes, body: FeeBody, payer: SigningKey, network: str
) -> MsgHeader:
    """Return the header with a proof, and with the sender's key and flags, which that covers."""
    flags = (header.flags & ~SIGNATURE_FLAGS) | SCHEMES[sender[0]].flags
    ready = replace(header, flags=flags, sender_pub_key=sender)
    return replace(ready, fee_proof=FeeProof.signed(body, ready, payer, network).encode())
