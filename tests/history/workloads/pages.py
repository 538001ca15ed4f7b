"""Subscribers that start with the last messages of a busy topic, and its pages at every relay."""

from luxrelay import Client, connect
from luxrelay.errors import LuxRelayError

from .. import promises
from ..clients import program
from ..events import Finding, of_kind
from ..relays import wait_for
from ..stored import stored_at
from .messages import Messages

TOPIC = "/history/1/room"
LAST = 10
SKIPPED = 5
"""The topic's first messages, which are too old for the subscribers."""


class Pages(Messages):
    """The promises of `messages` hold for all that is sent once the subscribers have opened."""

    topics = (TOPIC,)

    def start(self) -> None:
        settings = {
            "topic": TOPIC,
            "without": self.run.without,
            "may_lose_files": True,
            "state": False,
        }
        self.publishers = [
            self.run.add_client(
                f"talker-{site + 1}", program("publisher"), site, batch=batch, **settings
            )
            for site, batch in enumerate((1, 4))
        ]
        self._wait_until_paged(SKIPPED + 3 * LAST)
        self.subscribers = [
            self.run.add_client(
                f"joiner-{site}", program("subscriber"), site, topic=TOPIC, last=LAST
            )
            for site in (1, 2)
        ]
        for each in self.subscribers:
            wait_for(
                lambda each=each: of_kind(each.events(), "opened"), f"the start of {each.name}"
            )
        self.opened_at = max(of_kind(x.events(), "opened")[0].at for x in self.subscribers)

    def _wait_until_paged(self, count: int) -> None:
        """Wait until every relay has so many messages; the oldest are then before any start."""
        for site in range(3):
            wait_for(lambda site=site: len(self._paged(site)) >= count, "a history to start in")
        self.skipped = {each.header.content_id.hex() for each in self._paged(0)[:SKIPPED]}

    def _paged(self, site: int) -> list:
        """Return all messages by the pages of one relay, the oldest first."""
        cluster, found, before = self.run.cluster, [], None
        with Client(connect(cluster.gateways(site)[0], cluster.token, timeout_s=60)) as client:
            while True:
                page = client.history(TOPIC, 500, before)
                found, before = page.messages + found, page.cursor
                if before is None:
                    return found

    def findings(self) -> list[Finding]:
        self.stores = {each.name: stored_at(each, TOPIC) for each in self.run.cluster.relays}
        readers = [each.name for each in self.subscribers]
        names = {*readers, *(each.name for each in self.publishers), "faults"}
        history = [each for each in self.run.history() if each.who in names]
        early = {each["word"] for each in of_kind(history, "sent") if each.at < self.opened_at}
        self.history = [x for x in history if x.kind != "acknowledged" or x["word"] not in early]
        found = promises.check(self.history, self.stores, readers)
        if old := [x for x in of_kind(history, "delivered") if x["id"] in self.skipped]:
            found.append(
                Finding("what precedes the start never comes", f"{len(old)} came", old[:5])
            )
        return found + self._unpaged()

    def _unpaged(self) -> list[Finding]:
        promise = "the pages of a relay have each of its messages once, displaced ones included"
        found = []
        for site, (name, store) in enumerate(self.stores.items()):
            try:
                paged = sorted(each.header.content_id.hex() for each in self._paged(site))
            except LuxRelayError as error:
                found.append(Finding(promise, f"{name}: {error}"))
                continue
            if paged != sorted(store):
                found.append(Finding(promise, f"{name} pages {len(paged)} of {len(store)}"))
        return found


WORKLOAD = Pages
