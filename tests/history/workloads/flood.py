"""One end user floods with bytes and new topics, at every relay, while two others chat."""

import re
import secrets
from collections.abc import Iterator, Sequence

from luxrelay.bus import Code

from ..clients import Client, program
from ..events import Event, Finding, of_kind, with_faults
from ..relays import wait_for
from ..workload import Run
from .messages import Messages

PATTERN, ROOM = "/history/site/**", "/history/site/room"
QUOTA_BYTES, LANES_MAX = 4_000_000, 2000
_BUDGETS = ("gateway.user_storage_percent", "gateway.user_lanes_percent")


class Flood(Messages):
    """The room shares a quota with the flooder's topics, and has the promises of `messages`."""

    topics = ()
    patterns = (PATTERN,)

    def __init__(self, run: Run) -> None:
        super().__init__(run)
        # The same file and issuer as in `Applications`, so that the two can be combined.
        self._issuer = {"iss": "https://history.example", "aud": "luxrelay"}
        self._key_file = run.folder / "issuer.secret"
        if not self._key_file.exists():
            self._key_file.touch(0o600)
            self._key_file.write_text(secrets.token_hex(32))
        for relay in run.cluster.relays:
            relay.set("gateway", jwt_issuer=self._issuer["iss"], jwt_audience=self._issuer["aud"])
            relay.set("gateway", jwt_algorithm="HS256", jwt_key_file=str(self._key_file))
            relay.set("store", lanes_max=LANES_MAX)
            relay.set("gateway", user_lanes_percent=2)  # so that a short run reaches it
            line = f'pattern = "{PATTERN}"\n'
            text, count = re.subn(
                re.escape(line), f"{line}quota_bytes = {QUOTA_BYTES}\n", relay.config.read_text()
            )
            assert count == 1
            relay.config.write_text(text)

    def start(self) -> None:
        self.publishers = [self._user(f"chatter-{site + 1}", site) for site in (0, 1)]
        self.subscribers = [
            self.run.add_client("room-reader", program("subscriber"), 2, topic=ROOM)
        ]
        self._wait_for_receipts()
        self.flooder = self._user("flooder", 2, floods=True)

    def _user(self, name: str, site: int, *, floods: bool = False) -> Client:
        return self.run.add_client(
            name, program("end_user"), site, floods=floods, room=ROOM,
            prefix=f"/history/site/{name}/", secret=self._key_file.read_text(),
            claims=self._issuer | {"scope": "read publish"},
        )  # fmt: skip

    def stop(self) -> None:
        def met_both() -> bool:
            texts = [each["text"] for each in of_kind(self.flooder.events(), "stopped")]
            return all(any(budget in text for text in texts) for budget in _BUDGETS)

        wait_for(met_both, "a refusal of the flooder for each budget")
        self.flooder.ask_to_stop()
        super().stop()

    def written(self) -> set[str]:
        return {ROOM}

    def verdicts(self, history: Sequence[Event]) -> Iterator[Finding]:
        names = {each.name for each in self.publishers}
        full = {Code.RATE_LIMITED, Code.STORE_FULL}
        if refused := [
            x for x in of_kind(history, "error") if x.who in names and x["code"] in full
        ]:
            story = with_faults(refused[:1], history)
            yield Finding("nobody but the flooder is refused", f"{len(refused)} lines were", story)

    def summary(self) -> str:
        events = self.flooder.events()
        sizes = [each["size"] for each in of_kind(events, "flooded")]
        flood = f"{len(sizes):,} messages with {sum(sizes):,} bytes of the flooder stored"
        return f"{flood} and {len(of_kind(events, 'stopped')):,} refused; {super().summary()}"


WORKLOAD = Flood
