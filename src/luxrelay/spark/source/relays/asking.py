"""Asks several relays at once, so that none of them can hold up a planning for long."""

from collections.abc import Callable, Collection
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack
from typing import Final

from luxrelay.errors import LuxRelayError, SyncRemoteError, SyncUnreachableError
from luxrelay.spark.source.client import SourceClient, probe_s, warn_of_fault
from luxrelay.spark.source.connection import connect
from luxrelay.spark.source.options import SourceOptions
from luxrelay.spark.source.relays.kept_connection import borrow
from luxrelay.sync.rpc.client import RelaySyncClient
from luxrelay.sync.rpc.config import SyncClientConfig
from luxrelay.sync.rpc.faults import is_denied, is_unauthenticated

_HEADERS_PER_S: Final = 200
_TIMEOUTS_MAX: Final = 10
"""A question may take one timeout, and longer for many headers: at this rate, up to this many."""

Faults = dict[str, LuxRelayError]
"""The error of each relay that failed."""


def ask_each[AnswerT](
    options: SourceOptions,
    relays: Collection[str],
    ask: Callable[[str, RelaySyncClient], AnswerT],
    headers: int = 0,
) -> tuple[dict[str, AnswerT], Faults]:
    """Return the answers in the order of ``relays``, and the faults of the others.

    Each call has its own timeout, but a relay could answer slowly in many calls. So if other
    relays are listed, the whole question has a deadline too, which grows with its ``headers``.
    """
    answers, faults = dict[str, AnswerT](), Faults()
    if not relays:
        return answers, faults
    timeout_s = options.timeout_ms / 1000 if options.timeout_ms else SyncClientConfig().page_s
    deadline_s = min(timeout_s + headers / _HEADERS_PER_S, timeout_s * _TIMEOUTS_MAX)
    deadline_s += probe_s(timeout_s)
    # The clients are closed first, which ends the calls of the threads that are late.
    with ThreadPoolExecutor(len(relays)) as pool, ExitStack() as stack:
        clients = {relay: stack.enter_context(connect(relay, options)) for relay in relays}
        lenders = {x: borrow(x, client, options) for x, client in clients.items()}
        asked = {relay: pool.submit(ask, relay, client) for relay, client in clients.items()}
        done, _ = wait(asked.values(), deadline_s if len(options.relays) > 1 else None)
        for relay, lender in lenders.items():
            if lender and asked[relay] in done and not asked[relay].exception():
                lender.take_back(clients[relay])
    for relay, future in asked.items():
        if future not in done:
            busy = client.busy if isinstance(client := clients[relay], SourceClient) else None
            what = f"no answer in {deadline_s:.0f} s" + (f": {busy.what}" if busy else "")
            faults[relay] = SyncUnreachableError(what, where=relay)
            continue
        try:
            answers[relay] = future.result()
        except (SyncUnreachableError, SyncRemoteError) as error:
            faults[relay] = error
    for relay, fault in faults.items():
        warn_of_fault(options, relay, fault)
    return answers, faults


def no_relay_answers(faults: Faults) -> SyncUnreachableError:
    """Return the error for a question at which every relay has failed."""
    where, (first, *others) = ", ".join(faults), faults.values()
    causes = "; ".join(f"{x}: {y.what}" for x, y in faults.items()) if others else first.what
    for fault in faults.values():
        # The address of a relay that refuses or is busy is right, and its remedy is another.
        if not isinstance(fault, SyncUnreachableError) or fault.retry_after_ms or is_refusal(fault):
            return SyncUnreachableError(causes, where=where, hint=fault.hint)
    return SyncUnreachableError(f"no relay answers: {causes}", where=where)


def is_refusal(fault: LuxRelayError) -> bool:
    """Return whether a relay has refused the token."""
    return is_unauthenticated(fault) or (isinstance(fault, SyncRemoteError) and is_denied(fault))
