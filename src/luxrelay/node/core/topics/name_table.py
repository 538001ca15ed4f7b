"""`NameTable`: the names of topics in memory, which `TopicDirectory` keeps.

It is an object of its own because `HostedNamespaces` matches patterns against these names, and the
directory asks that class which topics are configured.
"""

import threading
from collections import OrderedDict
from typing import Final

from luxrelay.bus import NamespaceId, topic_namespace

_MENTIONED_MAX: Final = 32_768


class NameTable:
    """Keeps the names of topics in memory.

    Any thread may call it, and no call blocks. An unknown topic has the empty name.
    """

    def __init__(self) -> None:
        self.listed: dict[NamespaceId, str] = {}
        """The names that the directory lists and saves; only it writes them."""
        self._mentioned: OrderedDict[NamespaceId, str] = OrderedDict()
        self._lock = threading.Lock()

    def name_of(self, topic: NamespaceId) -> str:
        """Return the listed name of a topic."""
        return self.listed.get(topic, "")

    def get(self, topic: NamespaceId) -> str:
        """Return a topic's listed name, or else one that a recent request has mentioned."""
        return self.listed.get(topic) or self._mentioned.get(topic, "")

    def mention(self, name: str) -> None:
        """Remember a valid name for `get`."""
        with self._lock:
            self._mentioned[topic := topic_namespace(name)] = name
            self._mentioned.move_to_end(topic)
            if len(self._mentioned) > _MENTIONED_MAX:
                self._mentioned.popitem(last=False)
