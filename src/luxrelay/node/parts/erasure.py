"""Builds a relay's parts for erasure."""

from luxrelay.bus import SignatureScheme
from luxrelay.node.changes.exchange import ChangeExchange
from luxrelay.node.cluster.erasure.bare_packs import BarePacks
from luxrelay.node.cluster.erasure.book import OrderAuthority, OrderBook
from luxrelay.node.cluster.erasure.eraser import Eraser
from luxrelay.node.cluster.erasure.lookup import OrderLookup
from luxrelay.node.cluster.erasure.order_file import ORDERS_FILE, OrderFile
from luxrelay.node.cluster.erasure.spare_orders import SpareOrders
from luxrelay.node.cluster.erasure.streams import ErasureStreams
from luxrelay.node.cluster.refill import StartupRefill
from luxrelay.node.core.commit.pipeline import Ingest
from luxrelay.node.core.feed import CommitFeed
from luxrelay.node.folder import STORE_FOLDER
from luxrelay.node.mesh.catch_up.listed_peers import listed_peers
from luxrelay.node.parts.foundation import BaseParts
from luxrelay.node.store.maintenance.in_place import damaged_copy


def erasure_of(
    base: BaseParts,
    feed: CommitFeed,
    refill: StartupRefill,
    ingest: Ingest,
    *,
    changes: ChangeExchange,
) -> tuple[Eraser, ErasureStreams]:
    """Return what applies the orders, and what exchanges them."""
    config = base.config
    file = OrderFile(config.data_dir / ORDERS_FILE)
    book = OrderBook(file, OrderAuthority.of(config), base.clock.now_ms)
    damaged = damaged_copy((config.data_dir / STORE_FOLDER).resolve())

    peers, spare = listed_peers(config), None
    if base.roster and config.copies_dir and peers <= {base.host.peer_id}:
        spare = SpareOrders(OrderFile(config.copies_dir / ORDERS_FILE), book)
    eraser = Eraser(base.store, book, damaged, lambda _: feed.forget_previews(), spare)
    ingest.commits.subscribe(eraser.uncut.committed)
    # The id of a relay ends with its Ed25519 key.
    relays = (*peers, base.host.peer_id)
    base.store.eraser.name_relays(bytes([SignatureScheme.ED25519]) + x[-32:] for x in relays)
    return eraser, ErasureStreams(
        base.host,
        peers,
        base.store,
        eraser,
        packs=BarePacks(base.store, ingest, base.rng),
        changes=changes,
        refilled=lambda: refill.done,
        rng=base.rng,
    )


def order_lookup_of(base: BaseParts, eraser: Eraser) -> OrderLookup:
    """Return what finds the orders for exports."""
    return OrderLookup(eraser.book, base.store._seals)  # noqa: SLF001  no user needs it
