"""`AuthInterceptor`: authorizes each call before a thread waits for its request.

Every call is served by a handler that reads its own requests, so the method's scope is checked
first and a refused caller blocks no thread. A unary request is read within the limits of
`PendingRequests`: a deadline, and a share for its address. A stream's token is checked again with
each frame that it sends, so that revoking the token ends it, and each request of a publishing
stream is charged. `ReflectionLimit` limits reflection and health watches. A method that is not in
the table needs the scope ``admin``, so a forgotten one is not open.

Tokens and rates are left to a `Guard`; a sync port has none.

Source: RFC 6750; ADR 0002.
"""

import threading
from collections.abc import Callable, Generator, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from typing import Any, Final, Never, Protocol, cast

import grpc
from google.protobuf.message import DecodeError

from luxrelay.base.limits.cost import Price
from luxrelay.base.limits.metering import SharedMeter
from luxrelay.base.limits.pending_calls import PendingRequests, ReflectionLimit
from luxrelay.errors import GatewayError, LuxRelayError, SyncArgumentError
from luxrelay.node.sync.callers import PASS_KEY, caller_of, host_of, network_of
from luxrelay.node.sync.calls import gateway_status
from luxrelay.node.sync.error_counter import ErrorCounter

_PACKAGE: Final = "/lux.relay.v1."
_OPEN: Final = "/grpc.health.v1.Health/"
"""The health service, which needs no token."""
_REFLECTION: Final = "/grpc.reflection.v1alpha.ServerReflection/"
_WATCH: Final = "/grpc.health.v1.Health/Watch"
_SCOPES: Final = {
    "RelaySync": "read",
    "RelayGateway": "read",
    "RelayGateway/PublishPolicy": "publish",
    "RelayNode/Subscribe": "read",
    "RelayNode/Publish": "publish",
    "RelayNode/PublishReplicated": "publish",
    "RelayNode/GetReceipts": "publish",
    "RelayNode/GetQuotas": "read",
}
"""Scope by service or method; every other method of ours needs ``admin``."""

_NO_MESSAGE: Final = "the request cannot be decoded for this method"
type _Behaviour = Callable[[Any, grpc.ServicerContext], Any]
type _Handler = "grpc.RpcMethodHandler[Any, Any]"


class AuthorizedCaller(Protocol):
    """A caller whose token and scope have been checked."""

    @property
    def key(self) -> str:
        """The key under which the caller's streams are counted: its token or its address."""
        ...

    def allows(self, scope: str) -> bool:
        """Return whether the caller also has ``scope``."""
        ...

    def is_valid(self) -> bool:
        """Return whether the token is neither revoked nor expired."""
        ...

    def sending(
        self, size_bytes: int, cancel: Callable[[], object]
    ) -> AbstractContextManager[None]:
        """Count a frame in the readers' memory for a block; an eviction calls ``cancel``."""
        ...

    def publish(self, size_bytes: int) -> None:
        """Charge a request of a publish stream.

        Raises:
            GatewayError: its rate allows no more (``gateway.rate``), or its token is revoked or
                expired (``gateway.token``).

        """
        ...


class Guard(Protocol):
    """Checks the token, scope and request rate of a call."""

    def admit(self, scope: str, authorization: str, address: str) -> AuthorizedCaller:
        """Authorize a call; any thread may call it.

        Args:
            scope: ``read``, ``publish`` or ``admin``.
            authorization: The metadata of that name; empty without it.
            address: The caller's address, without the port.

        Raises:
            GatewayError: the token or the scope is missing, or the caller is over its rate.

        """
        ...


def scope_of(method: str) -> str:
    """Return the scope that a method needs; empty if it needs no token."""
    if method.startswith(_OPEN):
        return ""
    if method.startswith(_REFLECTION):
        return "read"
    name = method.removeprefix(_PACKAGE)
    return _SCOPES.get(name) or _SCOPES.get(name.partition("/")[0], "admin")


class AuthInterceptor(grpc.ServerInterceptor):
    """Wraps every handler of a server in authorization, limits and error containment.

    Args:
        guard: Checks tokens; None admits every caller.
        waiting: Limits the calls whose request has not arrived.
        reflection_limit: Limits reflection streams and health watches.
        error_counter: Counts and logs unexpected exceptions.
        meter: The CPU budget of callers; None sets no limit.

    """

    def __init__(
        self,
        guard: Guard | None,
        waiting: PendingRequests,
        reflection_limit: ReflectionLimit,
        error_counter: ErrorCounter,
        *,
        meter: SharedMeter | None = None,
    ) -> None:
        self._meter = meter
        self._guard = guard
        self._error_counter = error_counter
        self._waiting = waiting
        self._reflection_limit = reflection_limit

    def intercept_service(
        self,
        continuation: Callable[[grpc.HandlerCallDetails], _Handler | None],
        handler_call_details: grpc.HandlerCallDetails,
    ) -> _Handler | None:
        """Return the handler of a call, wrapped in its checks."""
        handler = continuation(handler_call_details)
        if handler is None:
            return None
        method = handler_call_details.method
        scope = scope_of(method) if self._guard is not None else ""
        metadata = dict(handler_call_details.invocation_metadata or ())
        token = metadata.get("authorization", "")
        guarded = _GuardedCall(
            guard=self._guard if scope else None,
            scope=scope,
            authorization=token if isinstance(token, str) else "",
            waiting=self._waiting,
            meter=None if method.startswith(_PACKAGE) else self._meter,
            ledger=self._meter,
            reflection_limit=self._reflection_limit
            if method == _WATCH or method.startswith(_REFLECTION)
            else None,
            method=method.rpartition("/")[2],
            error_counter=self._error_counter,
        )
        # No deserializer: gRPC finishes a call with undecodable bytes twice, and then counts it as
        # running for ever. `_served` decodes the requests instead.
        return grpc.stream_stream_rpc_method_handler(
            guarded.wrap(handler), None, handler.response_serializer
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class _GuardedCall:
    """The checks around one call."""

    guard: Guard | None
    scope: str
    authorization: str
    waiting: PendingRequests
    meter: SharedMeter | None
    """Charges health checks and reflection; `CallTracker` charges our own services."""
    ledger: SharedMeter | None
    """Charges a call of any service that ends before its request arrives."""
    reflection_limit: ReflectionLimit | None
    method: str
    error_counter: ErrorCounter

    def wrap(self, handler: _Handler) -> _Behaviour:
        """Return a stream-to-stream handler that runs the checks and then ``handler``."""
        assert handler.response_streaming or not handler.request_streaming, (
            "client-streaming methods with a unary response are not supported"
        )

        def answer(requests: Iterator[Any], context: grpc.ServicerContext) -> Generator[Any]:
            with self._contained(context):
                yield from guarded(requests, context)

        def guarded(requests: Iterator[Any], context: grpc.ServicerContext) -> Generator[Any]:
            caller = self._authorize(context)
            if self.meter is not None:
                why = self.meter.wait_turn(caller_of(context).payer, Price.CALL, threading.Event())
                if why:  # charged first: a call that is refused below costs as much
                    context.abort(grpc.StatusCode.RESOURCE_EXHAUSTED, why)
                requests = _charge_cpu(requests, context, self.meter)
            if self.reflection_limit is None:
                yield from self._served(handler, requests, context, caller)
                return
            with self.reflection_limit.entered(network_of(host_of(context)), context.cancel) as why:
                if why:
                    context.abort(grpc.StatusCode.RESOURCE_EXHAUSTED, why)
                yield from self._served(handler, requests, context, caller)

        return answer

    @contextmanager
    def _contained(self, context: grpc.ServicerContext) -> Iterator[None]:
        """Turn an unexpected exception into the status INTERNAL, with a number for the log."""
        try:
            yield
        except grpc.RpcError:
            raise  # the client left while its requests were read
        except Exception as error:
            if _has_ended(context):
                raise  # `abort` raises as well: the status has been set
            context.abort(grpc.StatusCode.INTERNAL, self.error_counter.note(self.method, error))

    def _authorize(self, context: grpc.ServicerContext) -> AuthorizedCaller | None:
        """Return the authorized caller, or abort the call; None without a guard."""
        if self.guard is None:
            return None
        try:
            caller = self.guard.admit(self.scope, self.authorization, host_of(context))
        except LuxRelayError as error:
            _refuse(context, error)
        PASS_KEY.set(caller.key)  # each call has a context of its own
        return caller

    def _served(
        self,
        handler: _Handler,
        requests: Iterator[bytes],
        context: grpc.ServicerContext,
        caller: AuthorizedCaller | None,
    ) -> Iterator[Any]:
        decode = cast("Callable[[bytes], Any]", handler.request_deserializer)
        if handler.request_streaming:
            refuse = context.abort if self.reflection_limit is not None else None
            request: Any = _decoded(requests, decode, refuse)
            if self.scope == "publish" and caller is not None:
                request = _charge_publishes(request, caller)
        else:
            data = self._read_request(requests, context)
            if data is None:
                return
            try:
                request = decode(data)
            except DecodeError:
                context.abort(grpc.StatusCode.INVALID_ARGUMENT, _NO_MESSAGE)
            _check_held(request, context, caller)
        if not handler.response_streaming:
            response = cast("_Behaviour", handler.unary_unary)(request, context)
            yield from _counted(response, context, caller)
            return
        behaviour = cast("_Behaviour", handler.stream_stream or handler.unary_stream)
        frames = behaviour(request, context)
        if not context.is_active():
            return  # a health watch would block for ever on a call that has already ended
        for frame in frames:
            if caller is not None and not caller.is_valid():
                context.abort(
                    grpc.StatusCode.UNAUTHENTICATED, "the token was revoked or has expired"
                )
            yield from _counted(frame, context, caller)

    def _read_request(self, requests: Iterator[Any], context: grpc.ServicerContext) -> bytes | None:
        """Return the request of a unary call; None if the call ended before it arrived."""
        data: bytes | None = None
        try:
            with self.waiting.entered(network_of(host_of(context)), context.cancel):
                data = next(requests, None)
        finally:  # a call that is cancelled at once costs as much as one that is answered
            if data is None and self.ledger is not None:
                self.ledger.settle(caller_of(context).payer, Price.CALL)
        if data is None and context.is_active():
            context.abort(grpc.StatusCode.INVALID_ARGUMENT, "the call ended without its request")
        return data


def _counted(
    frame: Any, context: grpc.ServicerContext, caller: AuthorizedCaller | None
) -> Iterator[Any]:
    """Yield a frame, and count its memory until gRPC has sent it and asks for the next."""
    if caller is None:
        yield frame
        return
    size_bytes = len(frame) if isinstance(frame, bytes) else frame.ByteSize()
    with caller.sending(size_bytes, context.cancel):
        yield frame


def _has_ended(context: grpc.ServicerContext) -> bool:
    """Return whether the call is over or its status is set."""
    status = getattr(context, "code", bool)()  # grpc's stubs lack the method
    return bool(status) or not context.is_active()


def _check_held(
    request: Any, context: grpc.ServicerContext, caller: AuthorizedCaller | None
) -> None:
    """Refuse expired messages that are kept for an archive, except to an administrator."""
    if caller is None or not getattr(request, "held", False):
        return
    if not caller.allows("admin"):
        context.abort(
            grpc.StatusCode.PERMISSION_DENIED,
            "reading expired messages (held) needs a token with the scope 'admin'",
        )


def _decoded(
    requests: Iterator[bytes],
    decode: Callable[[bytes], Any],
    refuse: Callable[[grpc.StatusCode, str], Never] | None,
) -> Iterator[Any]:
    """Decode a stream's requests; ``refuse`` aborts where the servicer is not one of ours."""
    for data in requests:
        try:
            request = decode(data)
        except DecodeError as error:
            if refuse is not None:
                refuse(grpc.StatusCode.INVALID_ARGUMENT, _NO_MESSAGE)
            raise SyncArgumentError(_NO_MESSAGE, where="request") from error
        yield request


def _charge_cpu(
    requests: Iterator[bytes], context: grpc.ServicerContext, meter: SharedMeter
) -> Iterator[bytes]:
    """Charge each request of health and reflection, which no servicer of ours does."""
    payer = caller_of(context).payer
    for data in requests:
        why = meter.wait_turn(payer, Price.CALL, threading.Event())
        if why:
            context.abort(grpc.StatusCode.RESOURCE_EXHAUSTED, why)
        yield data


def _charge_publishes(requests: Iterator[Any], caller: AuthorizedCaller) -> Iterator[Any]:
    for request in requests:
        caller.publish(request.ByteSize())
        yield request


def _refuse(context: grpc.ServicerContext, error: LuxRelayError) -> Never:
    code, text = (
        gateway_status(error, context)
        if isinstance(error, GatewayError)
        else (grpc.StatusCode.UNAVAILABLE, f"this node cannot answer now ({error.code})")
    )
    context.abort(code, text)
