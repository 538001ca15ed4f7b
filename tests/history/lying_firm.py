"""`LyingFirm`: a member of the roster that lies to one relay after another, in a thread."""

import threading
from collections import Counter
from collections.abc import Callable, Sequence
from random import Random

from mock_partner import MockPartner
from partner_lies import Message, false_loss, frame, new_sender, now_ms, send_every_way, signed

from luxrelay.bus import SignedPolicy

from .firms import FirmRelay

ORDERS, CONTRACTS, MINUTES = "/freight/1/orders", "/freight/1/contracts", "/internal/1/minutes"
FORBIDDEN = b"forbidden "
"""Begins each payload that no honest relay may store."""
_HOUR_MS = 3_600_000
_ANSWER_S = 2.0


class LyingFirm:
    """It passes nothing on, its clock is an hour ahead, and it never ends a comparison."""

    def __init__(self, relays: Sequence[FirmRelay], seed: int, policy: Callable[[], SignedPolicy]):
        self.mock, self._relays, self._policy = MockPartner(1), relays, policy
        self.mock.clock_shift_ms, self.mock.ends_comparisons = _HOUR_MS, False
        self.mock.forges_receipts = True
        self.erased: list[Message] = []
        """What it sends again and again."""
        self.told: Counter[str] = Counter()
        self._rng, self._over = Random(seed), threading.Event()
        self._thread = threading.Thread(target=self._lie, daemon=True)

    def start(self) -> None:
        for relay in self._relays:
            self.mock.visit(relay.direct)
        self._thread.start()

    def stop(self) -> None:
        self._over.set()
        if self._thread.is_alive():
            self._thread.join()

    def _lie(self) -> None:
        lies = self._withhold, self._equivocate, self._smuggle, self._report_loss, self._resend
        while not self._over.wait(0.5):
            if linked := [x.direct for x in self._relays if self.mock.is_subscribed(x.direct)]:
                (lie := self._rng.choice(lies))(self._rng.sample(linked, len(linked)))
                self.told[lie.__name__.strip("_")] += 1

    def _valid(self, key=None) -> bytes:
        word = f"liar-{self._rng.randbytes(4).hex()}.1 ".encode()
        size = self._rng.choice((20, 20, 70_000))
        return frame([signed(ORDERS, word + self._rng.randbytes(size), key)])

    def _withhold(self, relays: Sequence[str]) -> None:
        self.mock.call(relays[0], self._valid(), _ANSWER_S)

    def _equivocate(self, relays: Sequence[str]) -> None:
        key = new_sender()
        for relay in relays:
            self.mock.call(relay, self._valid(key), _ANSWER_S)

    def _smuggle(self, relays: Sequence[str]) -> None:
        messages = [
            signed(MINUTES, FORBIDDEN),
            signed(MINUTES, FORBIDDEN)._replace(topic=ORDERS),
            signed(ORDERS, FORBIDDEN, timestamp=now_ms() + _HOUR_MS),
            signed(CONTRACTS, FORBIDDEN, policy_hash=self._policy().policy.policy_hash),
            signed(CONTRACTS, FORBIDDEN, timestamp=now_ms() - _HOUR_MS),
        ]
        send_every_way(self.mock, relays[0], [self._rng.choice(messages)], _ANSWER_S)

    def _report_loss(self, relays: Sequence[str]) -> None:
        if theirs := [x.header for x in self.mock.received[-200:] if x.topic == ORDERS.encode()]:
            lane = self._rng.choice(theirs).namespace_id
            self.mock.call(relays[0], false_loss(ORDERS, lane, 1_000_000), _ANSWER_S)

    def _resend(self, relays: Sequence[str]) -> None:
        if self.erased:
            send_every_way(self.mock, relays[0], self.erased, _ANSWER_S)
