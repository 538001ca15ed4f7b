"""`Losses`: counts what a subscription drops at its limits, so that the subscriber learns of it."""

from dataclasses import dataclass

from luxrelay.bus.model.events import Dropped


@dataclass(slots=True)
class Losses:
    """The late messages and late blobs that a subscription will not deliver."""

    late: int = 0
    blobs: int = 0

    def report(self) -> Dropped | None:
        """Return an event if there are new losses."""
        event = Dropped(0, self.late, self.blobs) if self.late or self.blobs else None
        self.late = self.blobs = 0
        return event
