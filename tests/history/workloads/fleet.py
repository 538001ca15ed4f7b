"""The promises of `messages` for hundreds of topics that a pattern carries, read by a pattern."""

from ..clients import program
from ..events import of_kind
from .messages import Messages

PATTERN = "/history/fleet/*"


class Fleet(Messages):
    """Two clients publish to ever more topics, and two subscribers follow them all."""

    topics = ()
    patterns = (PATTERN,)

    def start(self) -> None:
        add, prefix = self.run.add_client, PATTERN.removesuffix("*")
        self.publishers = [
            add(f"devices-{site + 1}", program("devices"), site, prefix=prefix, may_lose_files=True)
            for site in (0, 1)
        ]
        self.subscribers = [
            add(f"fleet-reader-{site + 1}", program("subscriber"), site, pattern=PATTERN)
            for site in (1, 2)
        ]
        self._wait_for_receipts()

    def written(self) -> set[str]:
        return {x["topic"] for each in self.publishers for x in of_kind(each.events(), "sent")}

    def summary(self) -> str:
        return f"{len(self.written()):,} topics, {super().summary()}"


WORKLOAD = Fleet
