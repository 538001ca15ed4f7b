"""`SyncPortPublisher`: publishing on the sync port, which has no tokens and so no `Relay`."""

import logging
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from luxrelay.base.limits.cost import UNKNOWN, Payer
from luxrelay.base.limits.metering import PAYER
from luxrelay.bus.proofs.storage_receipt import ReplicaRequest, ReplicatedAnswer
from luxrelay.errors import GatewayError
from luxrelay.node.api.grpc.loop_bridge import LoopBridge
from luxrelay.node.cluster.replicas.replicas import ReplicaCollector
from luxrelay.node.core.commit.batch import Batch
from luxrelay.node.core.commit.clients import ClientIngest
from luxrelay.node.core.commit.queue import CommitQueue
from luxrelay.node.core.commit.request import PublishOutcome, PublishRequest, await_answer
from luxrelay.node.core.commit.scheduler import QueueLimits
from luxrelay.node.core.limits.load import PublishLoad
from luxrelay.node.core.limits.work import WorkerPool
from luxrelay.node.core.topics.directory import TopicDirectory
from luxrelay.node.net.guarded import Faults
from luxrelay.sync import PublishItem
from luxrelay.sync.messages import PublishReceipt

_FAULTS: Final = Faults(logger=logging.getLogger("luxrelay.node.gateway"))
_PLACES_PER_STREAM: Final = 4
"""Callers without a certificate get a quarter of these for their slow requests."""


class SyncPortPublisher:
    """The `PublishDoor` of the sync port; create it on the loop.

    Its streams commit together, in a queue of their own: a busy gateway must not stall them. Each
    has one request at a time, so ``streams_max`` bounds the queue, which refuses none.
    """

    def __init__(
        self,
        ingest: ClientIngest,
        names: TopicDirectory,
        replicas: ReplicaCollector,
        streams_max: int,
    ) -> None:
        self.receipts, self.quotas = ingest.receipts, ingest.quotas
        places = _PLACES_PER_STREAM * max(1, streams_max)
        # Without a meter, because `NodeServicer` has charged each request.
        work = WorkerPool(places, places)
        self._commits = CommitQueue(
            ingest, names, work, QueueLimits(), PublishLoad(), on_fault=_FAULTS.note
        )
        self._replicas = replicas
        self._loop = LoopBridge()

    def publish(self, items: Sequence[PublishItem]) -> Sequence[PublishReceipt]:
        """Return the receipts once the messages are durable, with the relay's default replicas."""
        submit = partial(self._submit, items, None)
        receipts: Sequence[PublishReceipt] = self._loop.run(await_answer, submit)
        return receipts

    def publish_replicated(
        self, items: Sequence[PublishItem], request: ReplicaRequest
    ) -> ReplicatedAnswer:
        """Publish with replicas; all callers of the port count as one."""
        submit = partial(self._submit, items, request)
        answer: ReplicatedAnswer = self._loop.run(await_answer, submit)
        return answer

    def _submit(
        self,
        items: Sequence[PublishItem],
        replicas: ReplicaRequest | None,
        done: Callable[[PublishOutcome], None],
    ) -> PublishRequest:
        request = PublishRequest(
            partial(Batch.from_items, items),
            done,
            payer=PAYER.get() or Payer(UNKNOWN),
            size_bytes=sum(len(x.header) + len(x.blob) + len(x.sidecar) for x in items),
            names={each.topic for each in items},
            replicas=self._replicas.open(replicas, self),
        )
        try:
            self._commits.submit(request)
        except GatewayError as error:
            request.abandon(error)
            raise
        return request
