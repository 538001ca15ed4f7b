"""Replaces the clock, the threads and gRPC's channels, so that a history has no chance of its own.

Nothing here names a part of the source, which may therefore change freely.
"""

import math
import sys
import threading
import time
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial, wraps
from types import FunctionType
from unittest.mock import patch

import grpc

_MONOTONIC_START_MS = 10**12
"""Later than any real reading, so that no watchdog thread of a relay finds a deadline passed."""
_REAL = {name: getattr(time, name) for name in ("time", "time_ns", "monotonic", "sleep")}
_local = threading.local()


def _virtual(name, function):
    """Return a function of `time` that asks the world, in the thread that runs a history."""

    @wraps(_REAL[name])  # it pickles by that name
    def either(*arguments):
        world = getattr(_local, "world", None)
        return _REAL[name](*arguments) if world is None else function(world, *arguments)

    return either


def _sleep(world, time_s):
    if time_s >= 0.001:  # the store sleeps for less, only to let other threads run
        world.wait(math.ceil(time_s * 1000))


_VIRTUAL = {
    "time": _virtual("time", lambda world: world.now_ms / 1000),
    "time_ns": _virtual("time_ns", lambda world: world.now_ms * 10**6),
    "monotonic": _virtual("monotonic", lambda x: (_MONOTONIC_START_MS + x.elapsed_ms) / 1000),
    "sleep": _virtual("sleep", _sleep),
}


@contextmanager
def virtual(world):
    """Let this thread use ``now_ms``, ``elapsed_ms``, ``wait`` and ``call`` of a world."""
    with ExitStack() as stack:
        stack.enter_context(patch.multiple(time, **_VIRTUAL))
        for function, defaults in _clocks_in_defaults():
            stack.callback(setattr, function, "__defaults__", function.__defaults__)
            function.__defaults__ = defaults
        stack.enter_context(patch.object(ThreadPoolExecutor, "submit", _run_at_once))
        stack.enter_context(patch("grpc.insecure_channel", lambda to, **_: _Channel(world, to)))
        # That wrapper has threads to guard against hangs of gRPC's core, which does not run here.
        wrapper = "luxrelay.sync.rpc.connection.DeadlineChannel"
        stack.enter_context(patch(wrapper, lambda channel, _: channel))
        stack.enter_context(patch.object(_local, "world", world, create=True))
        yield


def _clocks_in_defaults():
    """Yield the functions with a default such as ``sleep=time.sleep``, and their new defaults."""
    instead = {id(_REAL[name]): function for name, function in _VIRTUAL.items()}
    modules = (x for name, x in [*sys.modules.items()] if name.startswith("luxrelay.spark"))
    for value in {id(x): x for module in modules for x in vars(module).values()}.values():
        for member in vars(value).values() if isinstance(value, type) else [value]:
            function = member.__func__ if isinstance(member, staticmethod) else member
            defaults = function.__defaults__ or () if isinstance(function, FunctionType) else ()
            if any(id(each) in instead for each in defaults):
                yield function, tuple(instead.get(id(each), each) for each in defaults)


def _run_at_once(_pool, function, /, *arguments, **named):
    future = Future()
    try:
        future.set_result(function(*arguments, **named))
    except Exception as error:  # noqa: BLE001  the caller gets it from the future
        future.set_exception(error)
    return future


class _Channel(grpc.Channel):
    """Passes each call to ``world.call``, which returns the encoded frames and an error or None."""

    def __init__(self, world, address):
        self._call = partial(world.call, address)

    def unary_unary(self, method, request_serializer=None, response_deserializer=None, *_, **__):
        return _Method(
            self._call, method, request_serializer or bytes, response_deserializer or bytes
        )

    def unary_stream(self, *arguments, **named):
        return self.unary_unary(*arguments, **named).future

    def close(self, *_):
        pass

    stream_stream = stream_unary = unary_stream
    subscribe = unsubscribe = close


class _Method:
    def __init__(self, call, method, encode, decode):
        self._call, self._method, self._encode, self._decode = call, method, encode, decode

    def future(self, request, timeout=None, metadata=None, **_):
        name, data = self._method.rpartition("/")[2], self._encode(request)
        frames, error = self._call(name, data, dict(metadata or ()), timeout)
        return _Answer([*map(self._decode, frames)], error)

    def with_call(self, *arguments, **named):
        answer = self.future(*arguments, **named)
        return answer.result(), answer

    def __call__(self, *arguments, **named):
        return self.future(*arguments, **named).result()


class _Answer:
    def __init__(self, frames, error):
        self._frames, self._error = frames, error
        if error:  # gRPC's interceptors take the error of a call for its future
            error.result = self.result

    def __iter__(self):
        yield from self._frames
        if self._error:
            raise self._error

    def result(self, timeout=None):
        del timeout
        return next(iter(self))

    def cancel(self):
        return False
