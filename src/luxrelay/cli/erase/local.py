"""node erase: the same as `erase`, through the files of a relay on this machine."""

import argparse
import os
import shlex
import sys
from collections.abc import Sequence
from pathlib import Path

from luxrelay.bus.erasure.erase_keys import RetiredKey, Statement, statement_of
from luxrelay.bus.erasure.orders import ORDERS_MAX, Order, OrderScope
from luxrelay.cli.erase.command import add_options, run_at
from luxrelay.cli.erase.relays import RelayTerms, Standing
from luxrelay.cli.node.repair import require_owner
from luxrelay.cli.options.arguments import SubParsers, add_command, local_path
from luxrelay.cli.options.running_relay import status_of
from luxrelay.cli.process.output import printable
from luxrelay.errors import UsageError
from luxrelay.node.cluster.erasure.book import OrderAuthority
from luxrelay.node.cluster.erasure.order_file import ERASE_KEY_FILE, ORDERS_FILE, OrderFile
from luxrelay.node.config.loading import NodeConfig, load_config
from luxrelay.node.core.clock import wall_ms
from luxrelay.node.erasure.calls import standing_in
from luxrelay.node.erasure.findings import EraseRequest, Findings, key_order_obstacle
from luxrelay.node.erasure.preview import findings_of
from luxrelay.node.folder import DataFolder


def register(actions: SubParsers) -> None:
    """Add ``luxrelay node erase``."""
    parser = add_command(
        actions,
        "erase",
        "like `luxrelay erase`, through the files of a relay on this machine, which need not run",
        "luxrelay node erase --config relay.toml --key erase.key --message ID",
        _run,
    )
    parser.add_argument(
        "--config", type=local_path, required=True, metavar="FILE", help="the TOML file"
    )
    add_options(parser, "beside the TOML file")


def _run(arguments: argparse.Namespace) -> int:
    relay = LocalRelay(load_config(arguments.config, os.environ), arguments.config)
    return run_at(arguments, relay, relay.orders_file)


class LocalRelay:
    """An `ErasingRelay` whose files this process reads and writes, so it need not run."""

    def __init__(self, config: NodeConfig, path: Path) -> None:
        self._config = config
        self._file = OrderFile(config.data_dir / ORDERS_FILE)
        self.command = f"luxrelay node erase --config {shlex.quote(str(path))}"
        self.orders_file = str(self._file.path)
        self.key_files: Sequence[Path] = [path.with_name(ERASE_KEY_FILE)]

    def standing(self) -> Standing | None:
        """See `ErasingRelay`."""
        status = status_of(self._config.data_dir)
        return None if status is None else standing_in(status, self._config)

    def terms(self) -> RelayTerms:
        """See `ErasingRelay`."""
        asked_ms = wall_ms()
        if (standing := self.standing()) is None:
            return RelayTerms(OrderAuthority.of(self._config))
        return RelayTerms.of(standing, asked_ms)

    def has_read_all(self, standing: Standing) -> bool:
        """See `ErasingRelay`."""
        return tuple(standing["file"]) == self._file.stamp()

    def key_order_obstacle(self) -> str:
        """See `ErasingRelay`."""
        if (standing := self.standing()) is not None:
            return key_order_obstacle(standing)
        earlier = (each for each in map(statement_of, self.lines()) if isinstance(each, Order))
        if not self._config.gossip_peers or any(x.scope is OrderScope.KEY for x in earlier):
            return ""
        return "the relay does not run, so it cannot say whether its peers can erase a record key"

    def lines(self) -> list[bytes]:
        """See `ErasingRelay`."""
        return self._file.read().lines

    def find(self, request: EraseRequest, terms: RelayTerms) -> Findings:
        """See `ErasingRelay`."""
        return findings_of(self._config, request, terms.now_ms)

    def require_access(self) -> None:
        """See `ErasingRelay`."""
        require_owner(self._config)

    def give(self, statements: Sequence[Statement]) -> None:
        """See `ErasingRelay`."""
        DataFolder(self._config.data_dir, self._config.keys_dir).identity()
        file = self._file
        with file.locked():
            present = file.read()
            is_retirement = isinstance(statements[0], RetiredKey)
            if not is_retirement and _is_full(present.lines, len(statements)):
                what = f"the relay has {ORDERS_MAX:,} orders, the most"
                raise UsageError(what, where=str(file.path))
            file.append(present, [each.encode() for each in statements])
        if present.is_torn:
            words = f"the last line of {file.path} was cut off, and is dropped"
            print(printable(f"luxrelay: warning: {words}; give its order again"), file=sys.stderr)


def _is_full(lines: Sequence[bytes], more: int) -> bool:
    if (excess := len(lines) + more - ORDERS_MAX) <= 0:
        return False
    # A stolen key may have filled the file.
    return excess > sum(
        len(x.dropped) for x in map(statement_of, lines) if isinstance(x, RetiredKey)
    )
