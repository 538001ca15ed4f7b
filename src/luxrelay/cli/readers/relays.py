"""`TopicRelays`: what the listed relays have of a topic's policy, and how they get a version."""

import sys
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any, Final

from luxrelay.base.parsing.wire import from_hex, to_hex
from luxrelay.bus import SigningKey, topic_namespace
from luxrelay.bus.policies.owner_policy import OwnerPolicy
from luxrelay.bus.policies.policy_chain import Version
from luxrelay.bus.policies.signed_policy import SignedPolicy
from luxrelay.cli.policy.close import verified_policy
from luxrelay.cli.process.deadline import Deadline
from luxrelay.cli.process.output import printable
from luxrelay.cli.topic.changing import well_formed
from luxrelay.client import RelayClient
from luxrelay.client.wire import lanes
from luxrelay.errors import ClientRefusedError, ClientUnreachableError, UsageError

_NOT_CARRIED: Final = 404
_POLL_S: Final = 0.2


class TopicRelays:
    """Asks each relay when it is made, and believes only what the owner has signed.

    Raises:
        ClientUnreachableError: more than half of the relays do not answer. The others may lack the
            newest version, and a removed reader would then be listed again.
    """

    def __init__(self, clients: Mapping[str, RelayClient], topic: str, owner: SigningKey) -> None:
        self._clients, self._topic, self._owner = clients, topic_namespace(topic), owner
        self.answering: dict[str, RelayClient] = {}
        self.versions: list[Version] = []
        """Each relay's newest version, and those that have lost there."""
        self.first: Version | None = None
        """The version with which a relay's chain begins, if this owner has signed it."""
        self.has_policy = self.has_messages = False
        self.network = ""
        self.time_ms = time.time_ns() // 1_000_000
        """The earliest time that a relay has stated."""
        times: list[int] = []
        fault = None
        for url, client in clients.items():
            try:
                limits = client.call(lanes.limits())
                if not limits.document.get("keyrings"):
                    what = "the relay would admit a replaced topic key for another minute"
                    raise UsageError(what, where=url, hint="upgrade it")
                with well_formed(url):
                    self.network = self.network or str(limits.document["network"])
                    self._read(url, client)
            except ClientUnreachableError as error:
                fault = error
            else:
                self.answering[url] = client
                times += filter(None, [limits.time_ms])
        if fault is not None and 2 * len(self.answering) < len(clients):
            fault.hint = (
                "half of the listed relays must answer, since the others may have a newer version "
                "of the policy; start them, and leave out only those that are lost for good"
            )
            raise fault
        self.time_ms = min(times, default=self.time_ms)

    def _read(self, url: str, client: RelayClient) -> None:
        if (answer := self._policy_at(client)) is None:
            return
        self.has_messages |= any(each.messages for each in client.heads(self._topic))
        if not answer["versions"]:
            return
        self.has_policy = True
        known = verified_policy({url: client}, self._topic, self._owner)
        if (digits := answer.get("firstDocument")) and self.first is None:
            alone = OwnerPolicy(known.topic, known.named)
            self.first = alone.merged([from_hex(digits)], self.network).newest
        self.versions += filter(None, [known.newest, *self._rivals(known, answer)])

    def _rivals(self, known: OwnerPolicy, answer: Mapping[str, Any]) -> Iterator[Version | None]:
        for each in answer["rivals"]:
            alone = OwnerPolicy(known.topic, known.named)
            yield alone.merged([from_hex(each["document"])], self.network).newest

    def _policy_at(self, client: RelayClient) -> dict[str, Any] | None:
        try:
            return client.policy(self._topic)
        except ClientRefusedError as error:
            if error.status != _NOT_CARRIED:
                raise
        return None

    def give(self, documents: list[SignedPolicy]) -> None:
        """Give consecutive versions to each relay; one that refuses them may get them from a peer.

        Raises:
            LuxRelayError: no relay has taken them.
        """
        faults: list[Exception] = []
        for client in self.answering.values():
            try:
                # An earlier one is in force elsewhere already, so it may have started long ago.
                client.publish_policy(self._topic, [x.encode() for x in documents], backdate=True)
            except (ClientRefusedError, ClientUnreachableError) as error:
                faults.append(error)
        if len(faults) == len(self.answering):
            raise faults[0]

    def await_in_force(self, document: SignedPolicy, wait_s: float) -> bool:
        """Return whether all listed relays have a version in force; name those that do not."""
        deadline = Deadline(wait_s, clock=time.monotonic, sleep=time.sleep)
        wanted, lacking = to_hex(document.policy.policy_hash), list(self.answering)
        while (lacking := [x for x in lacking if self._in_force(x) != wanted]) and deadline.pause(
            _POLL_S
        ):
            pass
        lines = [f"{url} has another version of the policy in force" for url in lacking]
        lines += [f"{url} does not answer" for url in self._clients if url not in self.answering]
        again = "so it may still admit the former key; give this command again"
        if document.policy.version == 1:
            again = (
                "so it may still store clear text from a sender that names no owner; "
                "give this command again, and let nobody send until it succeeds"
            )
        for line in lines:
            print(printable(f"luxrelay: {line}, {again}"), file=sys.stderr)
        return not lines

    def _in_force(self, url: str) -> object:
        with suppress(ClientUnreachableError), well_formed(url):
            if (answer := self._policy_at(self.answering[url])) is not None:
                return answer["policyHashes"][0]
        return None
