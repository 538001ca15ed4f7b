"""Keeps clear text off the topics whose policy declares them encrypted.

Neither a relay nor this client can tell ciphertext from clear text. So the application names the
topics whose payloads it encrypts, and nothing is sent to any other topic with such a policy.
"""

from collections.abc import Iterable
from typing import Final

from luxrelay.bus import NamespaceId
from luxrelay.bus.topics.patterns import TopicPattern, looks_like_pattern
from luxrelay.client.core.lanes.queued import QueuedMessage
from luxrelay.client.core.topics import name_or_id, namespace_of
from luxrelay.errors import BusArgumentError, ClientArgumentError, PolicyError

_WITH_SIDECARS: Final = "tfhe"
"""In this mode the secret of a message is in its sidecar."""


class EncryptedTopics:
    """The topics and patterns whose payloads the application encrypts."""

    def __init__(self, given: object = ()) -> None:
        self._ids: set[NamespaceId] = set()
        self._patterns: list[TopicPattern] = []
        if not isinstance(given, Iterable) or isinstance(given, str | bytes):
            raise ClientArgumentError("a list of topics or patterns is expected", where="encrypted")
        for each in given:
            self.add(each)

    def add(self, topic: str | bytes) -> None:
        """Add a topic, its id, or a pattern."""
        name = name_or_id(topic)
        self._ids.add(namespace_of(name))
        if looks_like_pattern(name):
            try:
                self._patterns.append(TopicPattern.parse(name))
            except BusArgumentError as error:
                raise ClientArgumentError(error.what, where="encrypted") from error

    def check(
        self, topic: str, parent: NamespaceId, mode: str, messages: Iterable[QueuedMessage]
    ) -> None:
        """Raise `PolicyError` unless the messages may go to a topic with this encryption mode."""
        if parent in self._ids or any(each.matches(topic) for each in self._patterns):
            return
        if mode == _WITH_SIDECARS and all(each.ciphertext or each.sidecar for each in messages):
            return
        sidecar = "attach a sidecar to each message, or " if mode == _WITH_SIDECARS else ""
        raise PolicyError(
            f"the topic's policy declares it encrypted ({mode}), and this client encrypts nothing",
            hint=f"{sidecar}encrypt the payloads and say so with encrypted= or --encrypted; give a "
            "channel a key",
        )
