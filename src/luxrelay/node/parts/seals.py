"""Builds the parts that sign and fetch seals."""

from luxrelay.node.cluster.seals import SealStreams
from luxrelay.node.core.resolved.values import AHEAD_MS
from luxrelay.node.core.seals.service import SealService
from luxrelay.node.core.seals.signer import SealSigner
from luxrelay.node.parts.foundation import BaseParts


def seals_of(base: BaseParts) -> tuple[SealService, SealStreams]:
    """Return the relay's seals, and have the store record runs; raises `StoreError`."""
    config, records = base.config, base.store._seals  # noqa: SLF001  no user needs it
    if not config.peering.on_open_network:  # on the open network no period closes
        floor_ms = 0 if base.store_is_new else base.clock.now_ms() + AHEAD_MS
        records.record_from(floor_ms, f"{config.network} {config.signing}".encode())
    signer = SealSigner(
        base.identity,
        records,
        base.resolved,
        base.membership,
        network=config.network,
        is_bound=config.signing == "bound",
    )
    streams = SealStreams(base.host, signer, base.membership, base.meters.peers)
    return SealService(signer, streams.fetch), streams
