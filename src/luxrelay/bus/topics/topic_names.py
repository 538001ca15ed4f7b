"""Puts the names of topics beside their namespace ids in text for people. Pure.

An id is the hash of its name, so a name cannot be attached to the wrong id.
"""

import re
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from luxrelay.bus.namespace import topic_namespace
from luxrelay.errors import BusArgumentError

_SHORT: Final = 12
_ID: Final = re.compile(r"(?<![0-9a-f])([0-9a-f]{12})(?:[0-9a-f]{28})?(?![0-9a-f])")
"""A namespace id in hex, whole or shortened."""


class TopicNames:
    """The names of some topics; those that are empty or invalid are left out."""

    def __init__(self, topics: Iterable[str] = ()) -> None:
        self._names: dict[str, str] = {}
        for topic in filter(None, topics):
            with suppress(BusArgumentError, UnicodeEncodeError):
                self._names[topic_namespace(topic).hex()[:_SHORT]] = topic

    def of(self, namespace: bytes) -> str:
        """Return the topic of a namespace; empty if it is not known."""
        return self._names.get(namespace.hex()[:_SHORT], "")

    def found_in(self, text: str) -> list[str]:
        """Return the topics whose ids occur in a text, each once."""
        found = (self._names.get(short) for short in _ID.findall(text))
        return list(dict.fromkeys(filter(None, found)))

    def annotated(self, text: str) -> str:
        """Return a text with the topic after each known id, unless it names the topic already."""

        def beside(found: re.Match[str]) -> str:
            name = self._names.get(found[1], "")
            return found[0] if name in text else f"{found[0]} ({name})"

        return _ID.sub(beside, text)
