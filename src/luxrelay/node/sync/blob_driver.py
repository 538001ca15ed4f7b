"""`BlobFetcher`: gets blobs from the local store, or else from relays and gossip peers.

It drives `luxrelay.sync.fetch.BlobFetch` with threads: one for each request in flight and one for
the timers. Bytes are passed to the state machine as they arrive, and a request that it drops is
cancelled at once. A caller either blocks until the fetch ends or gets a callback.

Source: LP-6421 §5.2; P28; 21-37, 21-38.
"""

import logging
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass
from functools import partial
from typing import Final, Protocol

from luxrelay.base.metrics import counter, gauge
from luxrelay.bus import sha3_commitment
from luxrelay.errors import LuxRelayError, SyncProtocolError, SyncUnreachableError
from luxrelay.node.sync.workers import Workers
from luxrelay.sync.blob_parts import BlobParts
from luxrelay.sync.fetch import (
    AskBlob,
    Blame,
    BlobFetch,
    BlobFetched,
    DropRequest,
    FetchConfig,
    GivenUp,
    UnderWay,
    WantedRange,
)
from luxrelay.sync.messages import BlobAnswer
from luxrelay.sync.rpc.client import RelaySyncClient
from luxrelay.sync.rpc.scope import CallScope

_LOG: Final = logging.getLogger("luxrelay.sync")
_TIMERS_S: Final = 0.05
"""The most by which a timer is late."""


@dataclass(frozen=True, slots=True)
class FetchStats:
    """The fetcher's counters; all but ``in_flight`` only grow."""

    in_flight: int = gauge("luxrelay_blob_fetch_in_flight", "Blob requests waiting for a response.")
    local: int = counter(
        "luxrelay_blob_fetch_local", "Blob fetches that found the blob in this relay's store."
    )
    shared: int = counter(
        "luxrelay_blob_fetch_shared", "Blob fetches that joined a running fetch of the same blob."
    )
    absent: int = counter(
        "luxrelay_blob_fetch_absent",
        "Blob fetches that failed at once because no relay had the blob a moment ago.",
    )
    refused: int = counter(
        "luxrelay_blob_fetch_refused",
        "Blob fetches refused because too many were running or there was no relay to ask.",
    )
    asked: int = counter("luxrelay_blob_fetch_asked", "Blob requests sent to other relays.")
    delivered: int = counter(
        "luxrelay_blob_fetch_delivered", "Blobs received that matched their length and commitment."
    )
    given_up: int = counter("luxrelay_blob_fetch_given_up", "Blobs that no relay had.")
    blamed: int = counter(
        "luxrelay_blob_fetch_blamed", "Blob responses that did not match the length or commitment."
    )
    bytes: int = counter("luxrelay_blob_fetch_bytes", "Blob bytes received.")
    useful_bytes: int = counter(
        "luxrelay_blob_fetch_useful_bytes",
        "Blob bytes received that became part of a delivered blob.",
    )
    resumed: int = counter(
        "luxrelay_blob_fetch_resumed", "Blob requests that resumed an interrupted transfer."
    )
    hedged: int = counter(
        "luxrelay_blob_fetch_hedged",
        "Extra blob requests sent because the first had returned nothing yet.",
    )
    moved: int = counter(
        "luxrelay_blob_fetch_moved",
        "Running blob requests cancelled in favour of an idle or faster peer.",
    )
    silent: int = counter(
        "luxrelay_blob_fetch_silent", "Blob requests that timed out waiting for data."
    )
    put_off: int = counter(
        "luxrelay_blob_fetch_put_off",
        "Blob requests that a peer deferred while it sent the blob to another relay.",
    )


_COMING = (WantedRange.ASKED, WantedRange.SHARED)
_COUNTED = {
    WantedRange.SHARED: "shared",
    WantedRange.ABSENT: "absent",
    WantedRange.REFUSED: "refused",
}


def sha3_matches(commitment: bytes, blob: bytes) -> bool:
    """Return True when the blob has this SHA3-256 commitment (LP-6411 §2.5)."""
    return sha3_commitment(blob) == commitment


SHOWN_MAX: Final = 32
"""The most blobs that `BlobFetcher.under_way` returns."""
Ended = Callable[[bytes | None], None]
"""Called in any thread with the blob, or with None if no peer had it or it is no longer wanted."""


def _cancel(scope: CallScope, _: bytes | None) -> None:
    scope.cancel()


class OtherSources(Protocol):
    """Peers that serve blobs by another transport than gRPC; thread-safe."""

    def peers(self, commitment: bytes) -> tuple[Sequence[str], Sequence[str]]:
        """Return the peers that announced a blob, and the other candidates, each best first.

        The names must differ from relay addresses; they are passed to `ask`.
        """

    def new_holders(self, commitment: bytes) -> Sequence[str]:
        """Return the peers that are worth asking again after an announcement of the blob."""

    def hosts(self) -> Mapping[str, str]:
        """Return the peers that could be asked, by IP address."""

    def ask(self, ask: AskBlob, silence_s: float, scope: CallScope) -> BlobAnswer | None:
        """Request a blob from a peer; return None if the peer does not have it.

        Args:
            ask: The request.
            silence_s: The answer times out after this long without a byte.
            scope: Lets another thread end it.

        Raises:
            SyncUnreachableError: the peer is unreachable or, with `retry_after_ms`, busy.
            SyncProtocolError: its answer violates the protocol.
            LuxRelayError: the request failed for another reason.

        """


class BlobFetcher:
    """Fetches blobs; thread-safe, and concurrent requests for one blob share a fetch.

    Args:
        clients: Relays to ask, best first.
        local: Returns a commitment's blob from the local store, or None.
        on_blame: Called when a peer has sent wrong data; must not call the fetcher.
        order: Sorts the relays' addresses, best first; those that it omits are not asked.
        matches: Whether bytes are the blob of a commitment.
        others: Further peers. The order is: those that announced the blob, the relays, the other
            peers, and last the relays that share a machine with a peer.
        config: Bounds.

    """

    def __init__(
        self,
        clients: Sequence[RelaySyncClient],
        local: Callable[[bytes], bytes | None],
        *,
        on_blame: Callable[[Blame], None] = lambda _: None,
        order: Callable[[Sequence[str]], Sequence[str]] = lambda addresses: addresses,
        matches: Callable[[bytes, bytes], bool] = sha3_matches,
        others: OtherSources | None = None,
        config: FetchConfig | None = None,
    ) -> None:
        self._others = others
        self._config = config or FetchConfig()
        self._clients = {client.address: client for client in clients}
        self._local = local
        self._on_blame = on_blame
        self._order = order
        self._fetch = BlobFetch(matches, self._config)
        self._changed = threading.Condition()
        self._wanted: dict[bytes, list[Ended]] = {}
        self._ends: list[tuple[Ended, bytes | None]] = []
        self._scopes: dict[int, CallScope] = {}
        self._closed = False
        self._keeper: threading.Thread | None = None
        self._counts = dict.fromkeys(
            ("in_flight", "local", "shared", "absent", "refused", "asked", "delivered",
             "given_up", "blamed"), 0
        )  # fmt: skip
        self._pool = Workers(self._config.requests_max, "luxrelay-blobs")

    def get(self, commitment: bytes, length: int, *, exact: bool = True) -> bytes | None:
        """Return the blob, from the local store or verified from a relay; None if none has it.

        Also returns None if the fetcher is closed before or during the call. Without ``exact``,
        ``length`` is an upper bound.

        Raises:
            SyncArgumentError: the commitment is not 32 bytes long, or the length is out of range.

        """
        found = self._local(commitment)
        if found is not None:
            with self._changed:
                self._counts["local"] += 1
            return found
        ended = threading.Event()
        blobs: list[bytes | None] = []

        def end(blob: bytes | None) -> None:
            blobs.append(blob)
            ended.set()

        if self.begin(commitment, length, end, exact=exact) in _COMING:
            ended.wait()
        return blobs[0] if blobs else None

    def begin(
        self, commitment: bytes, length: int, ended: Ended, *, exact: bool = True
    ) -> WantedRange:
        """Begin to fetch a blob and return at once; ``ended`` is called when it has ended.

        It is not called when the blob is absent or refused.

        Raises:
            SyncArgumentError: the commitment is not 32 bytes long, or the length is out of range.

        """
        peers, same = self._peers(commitment)
        with self._changed:
            if self._closed:
                return WantedRange.REFUSED
            now = time.monotonic()
            wanted = self._fetch.want(commitment, length, peers, now, exact=exact, same=same)
            if wanted in _COMING:
                self._wanted.setdefault(commitment, []).append(ended)
            if wanted is not WantedRange.ASKED:
                self._counts[_COUNTED[wanted]] += 1
            if self._keeper is None:
                self._keeper = threading.Thread(
                    target=self._keep_time, name="luxrelay-blob-times", daemon=True
                )
                self._keeper.start()
            self._act()
        self._run_callbacks()
        return wanted

    def keep(self, commitment: bytes, parts: BlobParts) -> None:
        """Let a later fetch of a blob continue from parts that have come another way."""
        with self._changed:
            self._fetch.keep(commitment, parts)

    def joined(self) -> None:
        """Count a caller that waits for a fetch which another caller began."""
        with self._changed:
            self._counts["shared"] += 1

    def heard(self, commitment: bytes) -> None:
        """Ask the peers that have announced a blob being fetched, even if they lacked it before."""
        if self._others is None:
            return
        named = self._others.new_holders(commitment)
        with self._changed:
            self._fetch.heard(commitment, self._order(named), time.monotonic())
            self._act()
        self._run_callbacks()

    def have(self, commitment: bytes) -> None:
        """Stop fetching a blob that has arrived another way; its waiting callers get None."""
        with self._changed:
            self._fetch.have(commitment, time.monotonic())
            self._act()
        self._run_callbacks()

    def stats(self) -> FetchStats:
        """Return a snapshot of the counters."""
        with self._changed:
            return FetchStats(**self._counts, **asdict(self._fetch.totals))

    def under_way(self) -> list[UnderWay]:
        """Return the blobs that are being asked for, the oldest first, `SHOWN_MAX` at most."""
        with self._changed:
            return self._fetch.under_way(SHOWN_MAX)

    def close(self) -> None:
        """Cancel the requests and give None to the waiting callers; the clients stay open."""
        with self._changed:
            self._closed = True
            waiting = [end for ends in self._wanted.values() for end in ends]
            self._wanted.clear()
            scopes = list(self._scopes.values())
            self._ends += [(end, None) for end in waiting]
            self._changed.notify_all()
        self._run_callbacks()
        for scope in scopes:
            scope.cancel()
        self._pool.close()

    def _peers(self, commitment: bytes) -> tuple[list[str], dict[str, str]]:
        """Return the peers to ask, best first, and the aliases among them."""
        relays = list(self._clients)
        if self._others is None:
            return list(self._order(relays)), {}
        named, rest = self._others.peers(commitment)
        # A relay on the same machine as a peer is most likely that peer, which announces its new
        # blobs itself.
        hosts = self._others.hosts()
        machines = {each: each.rpartition(":")[0].strip("[]") for each in relays}
        same = {each: hosts[host] for each, host in machines.items() if host in hosts}
        relays = [each for each in relays if each not in same]
        room = max(0, self._config.peers_max - len(named) - len(self._clients))
        return list(self._order([*named, *relays, *rest[:room], *same])), same

    def _keep_time(self) -> None:
        """Run the state machine's timers until the fetcher is closed."""
        while not self._closed:
            with self._changed:
                wake_at, now = self._fetch.wake_at(), time.monotonic()
                if wake_at is None or wake_at > now:
                    self._changed.wait(None if wake_at is None else wake_at - now)
                else:
                    self._fetch.wake(now)
                    self._act()
            self._run_callbacks()
            # Every piece of every answer is a change, and finding the next timer visits all blobs.
            time.sleep(_TIMERS_S)

    def _act(self) -> None:
        for action in [] if self._closed else self._fetch.drain():
            match action:
                case AskBlob():
                    self._counts["asked"] += 1
                    self._counts["in_flight"] += 1
                    scope = self._scopes[action.request] = CallScope()
                    self._pool.submit(partial(self._ask, action, scope))
                case DropRequest(request):
                    dropped = self._scopes.get(request)
                    if dropped is not None:
                        self._ends.append((partial(_cancel, dropped), None))
                case BlobFetched(commitment, blob):
                    self._counts["delivered"] += 1
                    self._end(commitment, blob)
                case GivenUp(commitment):
                    self._counts["given_up"] += 1
                    self._end(commitment, None)
                case Blame():
                    self._counts["blamed"] += 1
                    self._on_blame(action)
        self._changed.notify_all()

    def _end(self, commitment: bytes, blob: bytes | None) -> None:
        self._ends += [(end, blob) for end in self._wanted.pop(commitment, ())]

    def _run_callbacks(self) -> None:
        """Run the callbacks of finished fetches, without the lock, because they may call back.

        One that raises must not stop the others, whose callers would wait for ever.
        """
        with self._changed:
            ends, self._ends = self._ends, []
        for end, blob in ends:
            try:
                end(blob)
            except Exception:  # noqa: BLE001  the other callbacks must still run
                _LOG.exception("what follows the end of a blob's fetch failed")

    def _ask(self, ask: AskBlob, scope: CallScope) -> None:
        request = ask.request
        failed: Callable[[float], None] = partial(self._fetch.failed, request)
        try:
            answer = self._answer_of(ask, scope)
            if answer is not None and answer.later_s:
                failed = partial(self._fetch.later, request, answer.later_s)
            elif answer is not None:
                self._take(request, answer)
        except SyncUnreachableError as error:
            if error.retry_after_ms:
                failed = partial(self._fetch.busy, request)
        except SyncProtocolError as error:
            failed = partial(self._fetch.wrong, request, error.what)
        except LuxRelayError:
            pass
        with self._changed:
            self._counts["in_flight"] -= 1
            self._scopes.pop(request, None)
            failed(time.monotonic())  # does nothing if the request was completed
            self._act()
        self._run_callbacks()

    def _take(self, request: int, answer: BlobAnswer) -> None:
        """Pass an answer's bytes to the state machine as they arrive."""
        try:
            with self._changed:
                self._fetch.began(request, answer.total, time.monotonic(), arriving=answer.arriving)
                self._act()
            self._run_callbacks()
            for part in answer.parts:
                with self._changed:
                    self._fetch.came(request, part, time.monotonic())
                    self._act()
                self._run_callbacks()
        finally:
            answer.parts.close()

    def _answer_of(self, ask: AskBlob, scope: CallScope) -> BlobAnswer | None:
        silence_s = self._config.silence_s
        client = self._clients.get(ask.peer)
        if client is None:
            assert self._others is not None
            return self._others.ask(ask, silence_s, scope)
        return client.get_blob_parts(
            ask.commitment, ask.offset, ask.count, silence_s=silence_s, scope=scope, may_wait=True
        )
