"""`UnnamedTopic`: stands for the name of a topic that the application gave by its id."""

from collections.abc import Sequence

from luxrelay.bus import NamespaceId


class UnnamedTopic(str):
    """The id in hex. It is shown to the application, and never sent to a relay as a name."""

    __slots__ = ()

    @property
    def id(self) -> NamespaceId:
        """The namespace id."""
        return NamespaceId(bytes.fromhex(self))


def all_named(topics: Sequence[str]) -> bool:
    """Return whether a request can name its topics; otherwise it gives their ids."""
    return not any(isinstance(each, UnnamedTopic) for each in topics)
