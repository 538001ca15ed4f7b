"""A history in which the operator retries letters all the time, while coordinators are lost.

The laws are those of `history.py`, and:

8. A retry that the relays have confirmed runs, although the operator never asks for it again.
9. Every retry ends at every relay, so that its letter can go.
"""

import trio

from luxrelay.bus import topic_namespace
from luxrelay.bus.proofs.storage_receipt import peer_text
from luxrelay.errors import GatewayError

from .history import CALLER, History
from .relays import until


class RetryHistory(History):
    def __init__(self, seed, stores, folder):
        super().__init__(seed, stores, folder)
        self.failures = [0] * 12 + [1, 2, 2, 4]
        self.source = self.topic + "/dead-letters"
        self.signers = [peer_text(each.identity.public_field[1:]) for each in self.relays]
        self.is_operating = self.is_reset_next = False
        self._faults = trio.Lock()

    def note_letter(self, header, blob):
        super().note_letter(header, blob)
        parent = topic_namespace(self.source)
        for relay in self.relays:
            self.nursery.start_soon(self._copy_letter, relay, header, blob, parent)
        if not self.is_operating:
            self.is_operating = True
            self.nursery.start_soon(self._retry_all_the_time)

    async def _copy_letter(self, relay, header, blob, parent):
        await trio.sleep(self.rng.choice([0.01, 0.01, 3]) * self.rng.random())
        if not relay.store.has(header.content_id):
            relay.take(header, blob, parent)

    async def operate(self, _sender):
        """Lose further coordinators, while the retries that are left run."""
        for _ in range(self.rng.choice([0, 1, 2])):
            await trio.sleep(self.rng.random())
            if self.is_reset_next:
                return
            await self.kill_coordinator()

    async def kill_coordinator(self):
        async with self._faults:
            await super().kill_coordinator()

    async def reset(self):
        self.is_reset_next = True
        async with self._faults:
            await until(self.is_serving, 0.3)
            await super().reset()

    async def _retry_all_the_time(self):
        while True:
            await trio.sleep(0.6 * self.rng.random())
            for letter_id, job in list(self.letters.items()):
                if letter_id not in self.retries and not job.is_refused:
                    async with trio.open_nursery() as commands:
                        for _ in range(self.rng.choice([1, 1, 2])):
                            commands.start_soon(self._ask, self.rng.choice(self.relays), letter_id)

    async def _ask(self, relay, letter_id):
        if not relay.is_up:
            return
        # The call belongs to the relay, and ends with it.
        ended = trio.Event()

        async def call(groups):
            try:
                key = self.topic, "g"
                receipt = await groups.retry(
                    CALLER, key, self.source, [letter_id], trusted=self.signers
                )
                is_safe = receipt.relays >= receipt.relays_needed and not receipt.obstacle
                if is_safe and not receipt.refused and relay.is_up:
                    self.story.append(f"{trio.current_time():.3f} retry at {relay.peer_id}")
                    self.retries.add(letter_id)
            except GatewayError:  # it does not know the group yet, or that was reset
                pass
            finally:
                ended.set()

        relay.host.nursery.start_soon(call, relay.groups)
        await ended.wait()

    async def wait_for_end(self, is_ended):
        await super().wait_for_end(is_ended)
        if is_ended == self.is_ended_or_parked:
            return
        with trio.move_on_after(60):
            await until(lambda: not any(map(self._needs_letters, self.relays)), 0.5)
        assert not any(map(self._needs_letters, self.relays)), "law 9: a retry has not ended"

    def _needs_letters(self, relay):
        return not relay.is_up or relay.groups.retrying_in(self.source)
