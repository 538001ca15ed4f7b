"""`RelayConnection`: the gRPC channel to one relay, with its credentials and error handling.

Source: RFC 6750; ADR 0002; decision P37.
"""

import re
import threading
import time
from collections.abc import Callable, Generator, Iterable, Iterator
from functools import partial
from types import TracebackType
from typing import Any, Final, NamedTuple, Protocol, Self

import grpc

from luxrelay.base.gate import is_address, is_loopback
from luxrelay.base.limits.certificates import PROOF_METADATA
from luxrelay.bus.records.announcement import (
    GRPC_METADATA,
)
from luxrelay.errors import (
    LuxRelayError,
    SyncArgumentError,
    SyncProtocolError,
    SyncRemoteError,
    SyncUnreachableError,
)
from luxrelay.sync.rpc.config import SyncClientConfig
from luxrelay.sync.rpc.deadlines import DeadlineChannel, MinimumRate
from luxrelay.sync.rpc.faults import is_unauthenticated, translated, unreachable
from luxrelay.sync.rpc.identity_proof import IDENTITY_METADATA
from luxrelay.sync.rpc.scope import CallScope
from luxrelay.sync.rpc.tls import ClientTls

PING_TIMEOUTS: Final = 12
"""Times ``keepalive_timeout_ms`` that the answer to a ping may take."""
PINGS_IN_FLIGHT: Final = 12
"""Pings that may wait for their answers at once."""
_RECONNECTS_MAX: Final = 5
"""Times ``reconnect_s`` that a channel to a name may fail before it is replaced."""


class _Details(NamedTuple):
    """The call details that a gRPC client interceptor must provide."""

    method: str
    timeout: float | None
    metadata: Any
    credentials: Any
    wait_for_ready: Any
    compression: Any


class _CredentialsInterceptor(
    grpc.UnaryUnaryClientInterceptor,
    grpc.UnaryStreamClientInterceptor,
    grpc.StreamStreamClientInterceptor,
):
    """Adds a token or a proof to each call."""

    def __init__(self, name: str, value: str | bytes | Callable[[], str]) -> None:
        self._name, self._value = name, value

    def intercept_unary_unary(
        self, continuation: Callable[..., Any], client_call_details: Any, request: Any
    ) -> Any:
        """Pass the call on with the token."""
        return continuation(self._with_token(client_call_details), request)

    def intercept_unary_stream(
        self, continuation: Callable[..., Any], client_call_details: Any, request: Any
    ) -> Any:
        """Pass the call on with the token."""
        return continuation(self._with_token(client_call_details), request)

    def intercept_stream_stream(
        self, continuation: Callable[..., Any], client_call_details: Any, request_iterator: Any
    ) -> Any:
        """Pass the call on with the token."""
        return continuation(self._with_token(client_call_details), request_iterator)

    def _with_token(self, details: Any) -> Any:
        value = self._value() if callable(self._value) else self._value
        return _Details(
            details.method,
            details.timeout,
            [*(details.metadata or ()), (self._name, value)],
            details.credentials,
            details.wait_for_ready,
            details.compression,
        )


def with_token(channel: grpc.Channel, token: str | Callable[[], str]) -> grpc.Channel:
    """Return the channel, showing ``token`` with every call; itself for an empty one."""
    shown = _CredentialsInterceptor(
        "authorization", lambda: f"Bearer {token() if callable(token) else token}"
    )
    return grpc.intercept_channel(channel, shown) if token else channel


_ADDRESS: Final = re.compile(r"(?:\[[0-9A-Fa-f:.%]+\]|[^\s:/\[\]]+):([0-9]{1,5})")
_TOKEN: Final = re.compile(r"[!-~]{0,8192}", re.ASCII)
"""A token may be as long as the longest JWT that a gateway takes."""


class Streaming[AnswerT](Protocol):
    """What gRPC returns for a streaming call."""

    def __iter__(self) -> Iterator[AnswerT]: ...

    def cancel(self) -> bool:
        """End the call."""
        ...


class RelayConnection:
    """A relay at ``host:port``; connects on first use, may be shared by threads, pickles.

    Args:
        address: ``host:port``; an IPv6 address in brackets.
        config: Deadlines and sizes.
        tls: The trusted authorities and the client's certificate, or a function that returns the
            current ones and does not block; None for plain text.
        token: Bearer token of a gateway that answers over gRPC; empty for a sync port.
        token_in_clear: Whether the token may leave this machine without TLS, for a way that is
            protected otherwise.
        identity_proof: What a relay shows to be charged as a peer; it is not pickled.

    Raises:
        SyncArgumentError: the address is not of that form, or the token cannot be sent.

    Source: P37.

    """

    def __init__(
        self,
        address: str,
        *,
        config: SyncClientConfig | None = None,
        tls: ClientTls | Callable[[], ClientTls] | None = None,
        token: str = "",
        token_in_clear: bool = False,
        identity_proof: bytes = b"",
    ) -> None:
        match = _ADDRESS.fullmatch(address)
        if match is None or not 0 < int(match[1]) <= 65_535:
            raise SyncArgumentError(
                f"{address!r} is no relay address",
                where="address",
                hint="write host:port, for example 127.0.0.1:9641",
            )
        self.address = address
        self.config = config or SyncClientConfig()
        if not _TOKEN.fullmatch(token):
            raise SyncArgumentError("the token cannot be sent", where="token")
        host = address.rpartition(":")[0]
        if token and tls is None and not token_in_clear and not is_loopback(host):
            raise SyncArgumentError(
                "the token would travel in the clear",
                where=address,
                hint="give tls, or say token_in_clear=True when the way is protected otherwise",
            )
        self.tls = tls() if callable(tls) else tls
        self._current_tls = tls if callable(tls) else None
        self._token = token
        self._read_token: Callable[[], str] | None = None
        """Returns the current token of a file. It is called for each call, not only after a
        refusal: a page whose token expires halfway cannot be repeated here."""
        self._token_in_clear = token_in_clear
        self._identity_proof = identity_proof
        self._lock = threading.Lock()
        self._channel: grpc.Channel | None = None
        self._superseded: grpc.Channel | None = None
        """The channel of the previous certificate, on which calls may still be under way."""
        self._is_named = not is_address(host.strip("[]"))
        self._is_failing: Callable[[], bool] = bool
        self._failing_since: float | None = None
        self._closed = False
        self._calls = CallScope()

    def close(self) -> None:
        """Close the connection; calls under way end as unreachable. May be called twice."""
        with self._lock:
            channels = self._channel, self._superseded
            self._channel, self._superseded, self._closed = None, None, True
        self._calls.cancel()
        for channel in filter(None, channels):
            channel.close()

    def _pass_channel(self, other: RelayConnection) -> None:
        """Move the channel to a client with the same address and credentials, if that has none.

        No call may be under way. This client dials again if it is used before it gets one back.
        """
        with self._lock, other._lock:
            if other._channel is None and not other._closed and other.tls == self.tls:
                other._channel, self._channel = self._channel, None
                other._is_failing = self._is_failing

    def _distrust(self, broken: grpc.Channel) -> None:
        """Dial again for the next call: gRPC has not ended one of this channel's in time."""
        with self._lock:
            if self._channel is broken:
                self._channel = None
        _close_later(broken)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()

    def __reduce__(self) -> tuple[object, ...]:
        """Pickle as address and configuration; the copy opens its own connection."""
        shown = (self._token, self._token_in_clear)
        return (_rebuild, (type(self), self.address, self.config, self.tls, shown))

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.address!r})"

    def _connect(self) -> grpc.Channel:
        with self._lock:
            if self._closed:
                raise SyncArgumentError(
                    "the client is closed", where=self.address, hint="open a new RelaySyncClient"
                )
            if self._current_tls is not None and (tls := self._current_tls()) != self.tls:
                # A channel would keep its credentials, also when it connects again.
                if self._superseded is not None:
                    _close_later(self._superseded)
                self.tls, self._superseded, self._channel = tls, self._channel, None
            if self._channel is not None and self._is_named and self._has_failed_too_long():
                # After a failed lookup, gRPC repeats it after up to two minutes, and no option
                # shortens that. A container has no name while it is stopped.
                _close_later(self._channel)
                self._channel = None
            if self._channel is None:
                channel = with_token(self._dial(), self._read_token or self._token)
                for name, value in self._beside_token() if self._token else ():
                    channel = grpc.intercept_channel(channel, _CredentialsInterceptor(name, value))
                if proof := self._identity_proof:
                    channel = grpc.intercept_channel(
                        channel, _CredentialsInterceptor(IDENTITY_METADATA, proof)
                    )
                self._channel = self._with_deadlines(channel)
            return self._channel

    def _beside_token(self) -> Iterable[tuple[str, str]]:
        """Return the further metadata of each call with a token."""
        return ()

    def _has_failed_too_long(self) -> bool:
        if not self._is_failing():
            self._failing_since = None
            return False
        if self._failing_since is None:
            self._failing_since = time.monotonic()
        return time.monotonic() - self._failing_since >= _RECONNECTS_MAX * self.config.reconnect_s

    def _with_deadlines(self, channel: grpc.Channel) -> grpc.Channel:
        """Wrap the channel, so that every wait has a deadline of our own."""
        wrapped = DeadlineChannel(channel, lambda: self._distrust(wrapped))
        return wrapped

    def _dial(self) -> grpc.Channel:
        options: list[tuple[str, int | str]] = [*self._options()]
        if self.tls is None:
            channel = grpc.insecure_channel(self.address, options=options)
        else:
            if self.tls.server_name:
                options.append(("grpc.ssl_target_name_override", self.tls.server_name))
            channel = grpc.secure_channel(self.address, self.tls.credentials(), options=options)
        self._is_failing, self._failing_since = partial(_cannot_connect, channel), None
        # Here, because a stream between peers replaces this channel and carries no metadata.
        channel = grpc.intercept_channel(channel, _CredentialsInterceptor(*GRPC_METADATA))
        proof = self.tls and self.tls.validator_proof
        return (
            grpc.intercept_channel(channel, _CredentialsInterceptor(PROOF_METADATA, proof))
            if proof
            else channel
        )

    def _options(self) -> list[tuple[str, int]]:
        # What gRPC calls the least time between two attempts is the most time for one.
        return [
            ("grpc.max_receive_message_length", self.config.frame_bytes_max),
            ("grpc.initial_reconnect_backoff_ms", 100),
            ("grpc.min_reconnect_backoff_ms", int(self.config.connect_s * 1000)),
            ("grpc.max_reconnect_backoff_ms", int(self.config.reconnect_s * 1000)),
            # A restarted container has a new address; the default would keep the old one for 30 s.
            ("grpc.dns_min_time_between_resolutions_ms", int(self.config.reconnect_s * 1000)),
            ("grpc.use_local_subchannel_pool", 1),  # two clients never share a connection's fate
            ("grpc.keepalive_time_ms", self.config.keepalive_ms),
            ("grpc.keepalive_timeout_ms", self.config.keepalive_timeout_ms),
            # grpcio 1.85 uses the timeout above only as TCP_USER_TIMEOUT, and so misses a frozen
            # relay (https://github.com/grpc/grpc/pull/39239); every call therefore has a deadline
            # or a limit on silence. The answer to a ping queues behind the page under way, and
            # must not keep the next ping from being sent.
            ("grpc.http2.ping_timeout_ms", PING_TIMEOUTS * self.config.keepalive_timeout_ms),
            ("grpc.http2.max_inflight_pings", PINGS_IN_FLIGHT),
            ("grpc.http2.max_pings_without_data", 0),  # a subscriber sends none for hours
            ("grpc.enable_http_proxy", 0),  # a relay is dialled, never fetched through a proxy
        ]

    def _unary[Answer](self, call: Callable[[grpc.Channel], Answer]) -> Answer:
        until: float | None = None
        while True:
            channel = self._connect()
            began = time.monotonic()
            try:
                if (answer := call(channel)) is not None:
                    return answer
                # gRPC returns None if a server ends the call with OK and without a message.
                raise unreachable("the call ended without an answer", self.address)
            except grpc.RpcError as error:
                fault = self._translated(error, began)
            except ValueError:  # the channel was closed by another thread in between
                raise unreachable("the client was closed", self.address) from None
            until = self._waited(fault, until, None)

    def _stream[Answer](
        self,
        start: Callable[[grpc.Channel], Streaming[Answer]],
        scope: CallScope | None,
        *,
        again: bool = True,
    ) -> Generator[Answer]:
        """Yield the frames of a stream; the call ends with the iteration, however that ends.

        ``again`` says that ``start`` may be called again after a refusal before the first frame.
        """
        until = None if again else 0.0
        while True:
            channel = self._connect()
            began = time.monotonic()
            try:
                call = start(channel)
            except ValueError:  # the channel was closed by another thread in between
                raise unreachable("the client was closed", self.address) from None
            if scope is not None:
                scope.enter(call.cancel)
            try:
                for frame in call:
                    until = 0.0  # what has begun is never begun again
                    yield frame
            except grpc.RpcError as error:
                fault = self._translated(error, began)
            else:
                return
            finally:
                call.cancel()
                if scope is not None:
                    scope.leave(call.cancel)
            until = self._waited(fault, until, scope)

    def _waited(self, fault: LuxRelayError, until: float | None, scope: CallScope | None) -> float:
        """Wait as long as a busy relay wishes; return when patience ends, which begins here.

        Raises:
            LuxRelayError: the fault, which names no time, or one when there is no patience left.

        """
        now = time.monotonic()
        if until is None:
            until = now + self.config.busy_wait_s
            if self._read_token is not None and is_unauthenticated(fault):
                return until  # the file may have been replaced since the call began
        wait_s = fault.retry_after_ms / 1000 if isinstance(fault, SyncUnreachableError) else 0.0
        if not wait_s or now + wait_s > until:
            raise fault
        stop = threading.Event()
        ended = scope or self._calls
        ended.enter(stop.set)
        try:
            if stop.wait(wait_s):
                raise fault
        finally:
            ended.leave(stop.set)
        return until

    def _translated(self, error: grpc.RpcError, began: float) -> LuxRelayError:
        waited_s = time.monotonic() - began
        fault = translated(error, self.address, waited_s, secure=self.tls is not None)
        if self._read_token is not None and is_unauthenticated(fault):
            # Callers wait for the next token as they wait for a relay that is away. Whatever the
            # cause: a new token may be half written, not valid yet, or ahead of the relay's keys.
            hint = "put a valid token alone into its file, readable by this user"
            return SyncUnreachableError(fault.what, where=self.address, hint=hint)
        return fault

    def _pace(self) -> MinimumRate:
        """Return the pace of what is asked in many calls, beginning now."""
        return MinimumRate(self.config.grace_s, self.config.rows_per_s)

    def _bad(self, what: str) -> SyncProtocolError:
        return SyncProtocolError(f"the relay's answer cannot be used: {what}", where=self.address)

    def _too_much(self, what: str, bound: str) -> SyncRemoteError:
        """Return the error for a valid answer that exceeds one of the client's limits."""
        return SyncRemoteError(
            f"the relay's answer is too long: more than {what}",
            where=self.address,
            hint=f"raise {bound} of the client, or ask for less",
        )


def _cannot_connect(channel: Any) -> bool:
    # The public way, `subscribe`, starts a polling thread for each channel.
    state: int = channel._channel.check_connectivity_state(False)  # noqa: SLF001
    failure: int = grpc.ChannelConnectivity.TRANSIENT_FAILURE.value[0]
    return state == failure


def _close_later(channel: grpc.Channel) -> None:
    threading.Thread(target=channel.close, name="luxrelay-grpc-close", daemon=True).start()


def _rebuild(
    kind: type[RelayConnection],
    address: str,
    config: SyncClientConfig,
    tls: ClientTls | None,
    shown: tuple[str, bool],
) -> RelayConnection:
    token, in_clear = shown
    return kind(address, config=config, tls=tls, token=token, token_in_clear=in_clear)
