"""publish: sign messages in the sender's own lane and hand them to a relay."""

from __future__ import annotations

import argparse
import asyncio
import itertools
import os
import sys
import time
from collections.abc import Callable, Coroutine, Iterable, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, contextmanager
from dataclasses import replace
from typing import Any, Final

from luxrelay.bus import MsgHeader, NamespaceId, VerdictKind
from luxrelay.cli._input import add_raw, payload_batches
from luxrelay.cli._publish_relays import open_relays
from luxrelay.cli._stopping import sigterm_interrupts
from luxrelay.cli.arguments import (
    DEFAULT_RELAY,
    SubParsers,
    add_command,
    add_namespace,
    add_relay,
    add_sidecar,
    chosen_ciphertext,
    chosen_namespace,
    hex_bytes,
    local_path,
    whole_number,
)
from luxrelay.cli.gateway import add_context, add_token, add_withholding
from luxrelay.cli.output import print_json, printable, table
from luxrelay.cli.passphrase import add_passphrase_file, open_key
from luxrelay.cli.quotas import add_quota, chosen_payer
from luxrelay.client import Receipt
from luxrelay.client._core.client import ClientCore
from luxrelay.client._core.lanes.inline import InlineLane
from luxrelay.client._core.lanes.queued import QueuedMessage
from luxrelay.client._core.lanes.sender import SenderContext
from luxrelay.client._io.runtime import AnyioRuntime
from luxrelay.client._state.recorder import Recorder
from luxrelay.client.publisher import PublisherConfig
from luxrelay.client.values import checked_payload
from luxrelay.errors import ClientRefusedError, InputError, QuotaError

_BATCH: Final = 256
_BATCH_BYTES: Final = 4 * 1024 * 1024
"""Most bytes of payload that are queued at once."""
_WAIT_MAX_S: Final = 60
"""Seconds without progress after which a relay whose rate refuses is waited for no more."""
_SAID_EVERY_S: Final = 10.0
"""Seconds between two lines about waiting; the first comes after half of them."""
_PAUSE_MIN_S: Final = 0.1
"""Shortest pause before a refused message is sent again."""

Run = Callable[[Coroutine[Any, Any, Any]], Any]
Sent = tuple[MsgHeader | None, Receipt]
"""A message and what became of it; one that was given up before its turn has no header."""


def register(commands: SubParsers) -> None:
    """Add the command."""
    parser = add_command(
        commands,
        "publish",
        "low-level pub: by namespace id, or over gRPC",
        "echo hello | luxrelay publish --key alice.pem --topic /chat/1/room",
        _run,
    )
    add_context(parser)
    add_token(parser)
    add_relay(
        parser,
        f"use gRPC instead of HTTP; with --token-file, the gateway's gRPC port; {DEFAULT_RELAY} "
        "when no gateway, context or token is given",
    )
    add_namespace(parser)
    add_withholding(parser)
    parser.add_argument("--key", type=local_path, required=True, help="key file of the sender")
    add_passphrase_file(parser)
    parser.add_argument(
        "--policy-hash",
        metavar="HEX",
        help="hash of the policy to sign for (default: the one that the gateway has in force; over "
        "gRPC, the namespace's open policy)",
    )
    parser.add_argument(
        "--bound",
        metavar="NETWORK",
        help='sign for the named network, which has signing = "bound"; a gateway says so itself',
    )
    add_sidecar(parser)
    add_quota(parser)
    waiting = parser.add_mutually_exclusive_group()
    waiting.add_argument(
        "--wait-max-s",
        type=whole_number(0, 86_400),
        default=_WAIT_MAX_S,
        metavar="N",
        help=(
            "retry rate-limited messages when the relay allows; exit after N seconds in which it "
            "accepted none (default %(default)s)"
        ),
    )
    waiting.add_argument(
        "--no-wait",
        dest="wait_max_s",
        action="store_const",
        const=0,
        help="do not retry rate-limited messages",
    )
    add_raw(parser)
    parser.add_argument("--json", action="store_true", help="print receipts as JSON")
    parser.add_argument(
        "text", nargs="*", metavar="TEXT", help="messages (default: the lines of standard input)"
    )


def _run(arguments: argparse.Namespace) -> int:
    parent, policy = chosen_namespace(arguments), b""
    if arguments.policy_hash:
        policy = hex_bytes(arguments.policy_hash, 32, "--policy-hash")
    key = open_key(arguments.key, arguments.passphrase_file)
    ciphertext = chosen_ciphertext(arguments)
    if ciphertext is not None and len(arguments.text) != 1:
        raise InputError(
            "a sidecar needs exactly one message", where="--sidecar", hint="give one TEXT"
        )
    sender = SenderContext(
        key=key,
        config=PublisherConfig(remember=True),
        recorder=Recorder,
        fee=chosen_payer(arguments, key),
        policy_hash=policy,
        bound_network=arguments.bound or "",
    )
    # The bytes of the command line as they were typed, whether they are UTF-8 or not.
    typed = [os.fsencode(text) for text in arguments.text]
    arrivals = [typed] if typed else payload_batches(raw=arguments.raw)
    shown: dict[int, Sent] = {}
    pace = PublishPace(arguments.wait_max_s)
    read = 0
    try:
        with sigterm_interrupts(), _open(arguments, sender, parent) as (lane, run):
            for batch in (each for blobs in arrivals for each in _batches(blobs, _BATCH)):
                pace.resume()
                queued = [lane.add(checked_payload(x), ciphertext) for x in batch]
                _settle(lane, run, queued, pace, shown)
                read += len(batch)
                if pace.over:
                    break
    except BaseException:
        if shown:  # what is stored stays stored, so it is reported although the rest failed
            _show(shown, arguments)
            first = next(n for n in itertools.count(1) if n not in shown or not _stored(shown[n]))
            print(f"luxrelay: the first line that is not known as stored: {first}", file=sys.stderr)
        raise
    if not read:
        print("luxrelay: no message was given: standard input is empty", file=sys.stderr)
    _show(shown, arguments)
    return _report_missing(shown, ended=pace.over)


@contextmanager
def _open(
    arguments: argparse.Namespace, sender: SenderContext, parent: NamespaceId
) -> Iterator[tuple[InlineLane, Run]]:
    """Yield the open lane, and the function that runs its coroutines."""
    with asyncio.Runner() as runner:
        # Not `Runner.run`, which would hold Ctrl-C back until a blocking call of gRPC returns.
        run, stack, runtime = runner.get_loop().run_until_complete, AsyncExitStack(), AnyioRuntime()
        try:
            core = ClientCore(runtime, open_relays(arguments, runtime, stack))
            lane = InlineLane(core, sender, arguments.topic or "", parent)
            run(lane.open())
            yield lane, run
        finally:
            run(stack.aclose())


def _settle(
    lane: InlineLane,
    run: Run,
    queued: Sequence[QueuedMessage],
    pace: PublishPace,
    shown: dict[int, Sent],
) -> None:
    """Put the outcome of each message into ``shown``, waiting for rates while ``pace`` allows.

    Raises:
        QuotaError: no prepaid quota pays for a message.

    """
    waiting = list(queued)
    while waiting:
        try:
            refusal = run(lane.send())
        except ClientRefusedError as error:
            wait_ms = round(1000 * (error.retry_after or 0))
            if not wait_ms or not pace.wait(wait_ms, taken=0, why=error.what):
                raise
            continue
        finally:
            ended = [each for each in waiting if each.outcome]
            waiting = [each for each in waiting if not each.outcome]
            shown.update({x.number: _sent(x, x.receipt) for x in ended if x.header and x.receipt})
        pace.took(len(ended))
        if refusal is not None and not (
            refusal.retry_after_ms
            and pace.wait(refusal.retry_after_ms, taken=0, why=refusal.reason)
        ):
            shown.update({each.number: _sent(each, refusal) for each in waiting})
            run(lane.give_up(refusal.reason))
            return
    for each in queued:
        if not each.header and each.receipt is not None:
            raise QuotaError(f"{each.receipt.reason} (code {each.receipt.code:d})")


def _sent(message: QueuedMessage, receipt: Receipt) -> Sent:
    header = MsgHeader.decode(message.header) if message.header else None
    return header, replace(receipt, digest=header.digest if header else b"")


def _stored(sent: Sent) -> bool:
    return sent[1].stored


def _report_missing(shown: Mapping[int, Sent], *, ended: bool) -> int:
    """Print what is not stored, why, and the line to resume from; return the exit code."""
    missing = sorted(line for line, sent in shown.items() if not _stored(sent))
    if not missing:
        return 0
    first = shown[missing[0]][1]
    why = f"{printable(first.reason)} (code {first.code})"
    rest = "; the remaining input was not read" if ended else ""
    print(
        f"luxrelay: {len(missing)} of {len(shown)} not stored: {why}; "
        f"send again from line {missing[0]}{rest}",
        file=sys.stderr,
    )
    return 1


def _show(shown: Mapping[int, Sent], arguments: argparse.Namespace) -> None:
    ordered = [shown[line] for line in sorted(shown)]
    if arguments.json:
        lane = {"namespaceId": next((f"0x{h.namespace_id.hex()}" for h, _ in ordered if h), None)}
        print_json([{**lane, "seq": h and h.seq, **r.to_json()} for h, r in ordered])
        return
    rows = [
        (h.seq if h else "-", VerdictKind(r.verdict).name.lower(), r.stored, r.peers_sent, r.reason)
        for h, r in ordered
    ]
    print(table(("seq", "verdict", "stored", "peers", "reason"), rows))


class PublishPace:
    """Waits for the rates of a relay, as long as it takes a message now and then."""

    def __init__(
        self,
        wait_max_s: float,
        *,
        clock: Callable[[], float] = time.monotonic,
        sleep: Callable[[float], None] = time.sleep,
        say: Callable[[str], None] = lambda text: print(text, file=sys.stderr, flush=True),
    ) -> None:
        """Give up after ``wait_max_s`` seconds in which nothing was taken; 0 waits never."""
        self._wait_max_s = wait_max_s
        self._clock = clock
        self._sleep = sleep
        self._progress_at = clock()
        self._say = say
        self._say_at = self._progress_at + _SAID_EVERY_S / 2
        self._taken = 0
        self.over = False
        """Whether it has waited for as long as it may."""

    def resume(self) -> None:
        """Note that there is more to send: the wait for input was no wait for the relay."""
        self._progress_at = self._clock()

    def took(self, taken: int) -> None:
        """Record that the relay accepted ``taken`` messages, which restarts the wait."""
        self._taken += taken
        if taken:
            self._progress_at = self._clock()

    def wait(self, retry_after_ms: int, *, taken: int, why: str = "") -> bool:
        """Sleep until the relay accepts more; return False if that exceeds the longest wait.

        Args:
            retry_after_ms: When the relay takes more, as it says, milliseconds.
            taken: Messages it has taken since the last call.
            why: The relay's reason, which is printed periodically with the count so far.

        """
        self.took(taken)
        now = self._clock()
        pause_s = max(_PAUSE_MIN_S, retry_after_ms / 1000)
        if now + pause_s > self._progress_at + self._wait_max_s:
            self.over = self._wait_max_s > 0
            return False
        if now >= self._say_at:
            self._say_at = now + _SAID_EVERY_S
            self._say(f"luxrelay: {self._taken:,} lines settled so far, waiting: {printable(why)}")
        self._sleep(pause_s)
        return True


def _batches(blobs: Iterable[bytes], size: int) -> Iterator[list[bytes]]:
    """Yield the blobs in groups of ``size`` and of `_BATCH_BYTES` at most, one at least."""
    batch: list[bytes] = []
    held = 0
    for blob in blobs:
        if batch and (len(batch) == size or held + len(blob) > _BATCH_BYTES):
            yield batch
            batch, held = [], 0
        batch.append(blob)
        held += len(blob)
        if len(batch) == size:
            yield batch
            batch, held = [], 0
    if batch:
        yield batch
