"""`Provider`: what a relay asks of a chain or a directory."""

from collections.abc import Sequence
from typing import Protocol

from luxrelay.bus.fees.fee import OnChain
from luxrelay.bus.fees.fee_verifiers import ChannelTerms
from luxrelay.bus.policy import Identity, TokenGate


class Provider(Protocol):
    """Answers a relay's questions about writers and fees; implement only the methods you need.

    Do not subclass it: the relay offers a feature if the object has its method. Methods may block
    and are called from several threads at once. Raise an exception when the source cannot be asked.

    A method with the keyword parameter ``at_ms`` gets the message's time in Unix milliseconds, and
    should answer as of then. An answer is True, False, or the time up to which it is or was true.
    Addresses have 20 bytes.
    """

    def holds(self, address: bytes, gate: TokenGate) -> bool | int:
        """Return whether the address has the balance that a token gate requires."""

    def has_name(self, key_field: bytes, names: Sequence[Identity]) -> bool | int:
        """Return whether a senderPubKey field belongs to one of a policy's named writers."""

    def paid(self, address: bytes, payment: OnChain) -> bool | int:
        """Return whether the address paid this amount to this network's fee contract."""

    def channel(self, address: bytes, channel_id: bytes) -> ChannelTerms | None:
        """Return the terms of the address's payment channel; None if it has no such channel."""

    def is_stake_root(self, root: bytes) -> bool | int:
        """Return whether this is the root of the network's tree of stakes."""
