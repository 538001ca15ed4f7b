"""`ErasureCalls`: what `luxrelay erase` asks a relay from another machine; the methods block."""

import threading
from collections.abc import Callable, Sequence
from typing import Any

from luxrelay.bus.erasure.erase_keys import UNLISTED, statement_of
from luxrelay.bus.erasure.orders import Order, OrderScope
from luxrelay.errors import GatewayError, NodeError
from luxrelay.node.cluster.erasure.book import OrderBook, fitting_lines
from luxrelay.node.cluster.erasure.order_file import ORDERS_FILE, OrderFile
from luxrelay.node.config.loading import NodeConfig
from luxrelay.node.erasure.findings import UPGRADE_FIRST, EraseRequest, key_order_obstacle
from luxrelay.node.erasure.preview import findings_of


class ErasureCalls:
    """Answers what `luxrelay erase` asks of a relay from another machine.

    Any thread may call it; refusals are `GatewayError`.

    Args:
        config: The relay's configuration.
        book: Has the orders.
        status: Returns the relay's status document.
    """

    def __init__(
        self, config: NodeConfig, book: OrderBook, status: Callable[[], dict[str, Any]]
    ) -> None:
        self._config = config
        self._book = book
        self._status = status
        self._searching = threading.Lock()

    def standing(self) -> dict[str, Any]:
        """Return whose orders the relay obeys, and how far it and its peers have erased."""
        return standing_in(self._status(), self._config)

    def lines(self, start: int) -> dict[str, Any]:
        """Return some lines of the file of orders from an index on; none at its end."""
        lines = [*filter(None, OrderFile(self._config.data_dir / ORDERS_FILE).read().lines)]
        page = next(fitting_lines(lines[start:]), [])
        return {"orders": [each.decode(errors="replace") for each in page]}

    def preview(self, request: EraseRequest) -> dict[str, Any]:
        """Return what a request would delete, and its unsigned orders."""
        # A search may read a whole topic, and opens the store a second time.
        if not self._searching.acquire(blocking=False):
            raise GatewayError("another erasure is being prepared", code="gateway.busy")
        try:
            return findings_of(self._config, request, self._book.clock_ms).to_json()
        finally:
            self._searching.release()

    def give(self, lines: Sequence[str]) -> dict[str, Any]:
        """Save signed orders durably, and return the `standing`."""
        encoded = [each.encode(errors="replace") for each in lines]
        statements = map(statement_of, encoded)
        if any(isinstance(x, Order) and x.scope is OrderScope.KEY for x in statements) and (
            why := key_order_obstacle(self.standing())
        ):
            raise GatewayError(why, hint=UPGRADE_FIRST, code="gateway.conflict")
        try:
            refusal = self._book.merge(encoded)
        except NodeError as error:
            raise GatewayError(error.what, hint=error.hint, code="gateway.fault") from error
        if refusal:
            code = "gateway.scope" if refusal == UNLISTED else "gateway.conflict"
            raise GatewayError(f"the relay refuses the order: {refusal}", code=code)
        return self.standing()


def standing_in(status: dict[str, Any], config: NodeConfig) -> dict[str, Any]:
    """Return what the command needs of a relay's status."""
    clock = status["network_health"]["clock"]
    roster = (status.get("consortium") or {}).get("relays", ())
    members = {each["peer_id"]: each["member"] for each in roster}
    others = {*status.get("peers", {}), *members} - status["erasure"]["relays"].keys()
    return {
        **status["erasure"],
        "timeMs": status["time_ms"],
        "behindMs": -clock["offset_ms"] if clock["state"] == "off" else 0,
        "addresses": {each.rpartition("/")[2]: each for each in config.gossip_peers},
        "members": members,
        "notAsked": sorted(others),
    }
