"""The relay that gets erasure orders: one on this machine, or one that a context leads to."""

import argparse
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any, Final, NamedTuple, Protocol

from luxrelay.bus.erasure.erase_keys import Statement
from luxrelay.bus.erasure.orders import ORDERS_MAX
from luxrelay.cli.options.cluster_calls import KEY_FOLDERS, call_cluster
from luxrelay.cli.options.gateway import chosen_relays, context_key
from luxrelay.cli.topic.changing import well_formed
from luxrelay.client.http import RelayClient
from luxrelay.errors import ClientRemoteError
from luxrelay.node.cluster.erasure.book import OrderAuthority, fitting_lines
from luxrelay.node.cluster.erasure.order_file import ERASE_KEY_FILE, ORDERS_FILE
from luxrelay.node.core.clock import wall_ms
from luxrelay.node.erasure.findings import EraseRequest, Findings, key_order_obstacle

_SEARCH_S: Final = 600.0
"""A relay reads a whole topic to find a record key."""

type Standing = dict[str, Any]
"""What `luxrelay.node.erasure.calls.standing_in` returns."""


class ErasingRelay(Protocol):
    """What the command needs of a relay."""

    command: str
    """Shows the confirmations again."""
    orders_file: str
    """How the command's output calls the relay's file of orders."""
    key_files: Sequence[Path]
    """Where the erase key is looked for."""

    def standing(self) -> Standing | None:
        """Return how far the relay and its peers have erased; None if it does not run."""

    def terms(self) -> RelayTerms:
        """Return what an order must be signed for."""

    def has_read_all(self, standing: Standing) -> bool:
        """Return whether a standing counts all orders that were given."""

    def key_order_obstacle(self) -> str:
        """Return why no record key can be erased yet; empty if it can."""

    def lines(self) -> list[bytes]:
        """Return the lines of its file of orders."""

    def find(self, request: EraseRequest, terms: RelayTerms) -> Findings:
        """Return what a request would delete."""

    def require_access(self) -> None:
        """Raise `UsageError` if this process may give no order."""

    def give(self, statements: Sequence[Statement]) -> None:
        """Save signed lines durably."""


class RelayTerms(NamedTuple):
    """The relay as it runs now, or else as its file says."""

    authority: OrderAuthority
    offset_ms: int = 0
    """The relay's time minus this process's. Peers correct a relay whose machine's clock is
    wrong."""
    behind_ms: int = 0
    """How far its time is behind that of peers that are too few to correct it."""

    @classmethod
    def of(cls, standing: Standing, asked_ms: int) -> RelayTerms:
        """Return those in a standing that was requested at a time and has just come."""
        authority = OrderAuthority([*map(bytes.fromhex, standing["keys"])], standing["network"])
        # The time that the answer took is no difference between the clocks.
        offset_ms = standing["timeMs"] - min(max(asked_ms, standing["timeMs"]), wall_ms())
        return cls(authority, offset_ms, standing["behindMs"])

    def now_ms(self) -> int:
        """Return its time."""
        return wall_ms() + self.offset_ms


class RemoteRelay:
    """An `ErasingRelay` behind a gateway. The erase key stays in this process."""

    orders_file = f"the relay's {ORDERS_FILE}"

    def __init__(
        self, client: RelayClient, patient: RelayClient, arguments: argparse.Namespace
    ) -> None:
        self._client = client
        self._patient = patient
        self._given: Sequence[bytes] = ()
        self._having = set[str]()
        """The relays that have saved all given lines; the client may move to another."""
        context = getattr(arguments, "context_name", "")
        where = f"--context {context}" if context else f"--gateway {arguments.gateway}"
        self.command = f"luxrelay erase {where}"
        usual = (each / ERASE_KEY_FILE for each in KEY_FOLDERS)
        self.key_files: Sequence[Path] = [*filter(None, [context_key(arguments)]), *usual]

    def _call(self, target: str, body: object = None) -> dict[str, Any]:
        return call_cluster(self._client, f"/v1/cluster/{target}", dict, body)

    def standing(self) -> Standing:
        """Return how far the relay and its peers have erased; resend orders that it lacks."""
        standing = self._call("erasures")
        if not self.has_read_all(standing):
            self._send()
        return standing

    def terms(self) -> RelayTerms:
        """Return what an order must be signed for."""
        asked_ms = wall_ms()
        return RelayTerms.of(self.standing(), asked_ms)

    def has_read_all(self, standing: Standing) -> bool:
        """Return whether the relay that gave a standing has all orders that were given."""
        return not self._given or next(iter(standing["relays"])) in self._having

    def key_order_obstacle(self) -> str:
        """Return why no record key can be erased yet; empty if it can."""
        return key_order_obstacle(self.standing())

    def lines(self) -> list[bytes]:
        """Return the lines of the relay's file of orders, fetched page by page."""
        lines = list[bytes]()
        while page := self._call(f"erasures/orders?start={len(lines)}")["orders"]:
            lines += (each.encode() for each in page)
            if len(lines) > 2 * ORDERS_MAX:
                raise ClientRemoteError("the relay's list of orders has no end")
        return lines

    def find(self, request: EraseRequest, terms: RelayTerms) -> Findings:  # noqa: ARG002  it has its own clock
        """Ask the relay what a request would delete."""
        body = {
            "scope": request.scope,
            "targets": [each.hex() for each in request.targets],
            "recordKeys": request.record_keys,
            "wholePack": request.whole_pack,
        }
        target = "/v1/cluster/erasures/preview"
        return call_cluster(self._patient, target, Findings.from_json, body)

    def require_access(self) -> None:
        """Do nothing, since the signature is the authority."""

    def give(self, statements: Sequence[Statement]) -> None:
        """Send signed lines to the relay, and keep them in case they must be sent again."""
        self._given = [each.encode() for each in statements]
        self._send()

    def _send(self) -> None:
        parts = ([line.decode() for line in part] for part in fitting_lines(self._given))
        standings = [self._call("erasures", {"orders": each}) for each in parts]
        if len(relays := {next(iter(each["relays"])) for each in standings}) == 1:
            self._having |= relays


@contextmanager
def remote_relay(arguments: argparse.Namespace) -> Iterator[RemoteRelay]:
    """Connect to the relays that the options name."""
    relays = chosen_relays(arguments)
    patient = replace(relays, timeout_s=max(relays.timeout_s, _SEARCH_S))
    with relays.client() as client, patient.client() as other, well_formed(arguments.gateway):
        yield RemoteRelay(client, other, arguments)
