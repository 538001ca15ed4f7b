"""Tasks that belong to the event loop and not to the task that starts them."""

import contextvars
import importlib
import sys
import types
from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    import asyncio

LIBRARY: Any
"""Its ``name`` is that of the library whose loop runs in this thread; anyio goes by it too."""
try:
    from sniffio import thread_local as LIBRARY  # noqa: N812
except ImportError:  # trio depends on it
    LIBRARY = types.SimpleNamespace(name=None)

_RUNNING: Final[set[asyncio.Task[None]]] = set()
"""asyncio itself keeps only weak references to its tasks."""


def _asyncio() -> Any:
    """Return the module, which the blocking low-level client must not have to load."""
    return sys.modules.get("asyncio") or importlib.import_module("asyncio")


def running_trio() -> Any:
    """Return the module trio if the caller runs on it, otherwise None.

    A loop says what it is when it starts. A trio that is merely imported is never touched: it may
    be an old one, or another thread may be halfway through importing it.
    """
    return sys.modules["trio"] if LIBRARY.name == "trio" else None


def patching_gevent() -> Any:
    """Return gevent if it has patched `threading`; workers do that long after our import."""
    # Another thread may be halfway through importing it.
    is_patched = getattr(sys.modules.get("gevent.monkey"), "is_module_patched", None)
    return sys.modules["gevent"] if is_patched and is_patched("threading") else None


def choose_asyncio() -> None:
    """Declare this thread's loop, whatever the context variables of a caller on trio say."""
    LIBRARY.name = "asyncio"


def spawn(run: Callable[[], Coroutine[Any, Any, None]]) -> None:
    """Run a coroutine that raises no `Exception`; the end of the loop cancels it."""
    if (trio := running_trio()) is not None:
        trio.lowlevel.spawn_system_task(run, context=contextvars.copy_context())
    else:
        # Not by the loop's task factory: an eager one would run it before the caller is ready.
        task = _asyncio().Task(run())
        _RUNNING.add(task)
        task.add_done_callback(_RUNNING.discard)


def running_loop() -> object:
    """Return what identifies the caller's event loop; anyio takes several times as long."""
    trio = running_trio()
    return _asyncio().get_running_loop() if trio is None else trio.lowlevel.current_trio_token()


def running_task() -> object:
    """Return the caller's task."""
    trio = running_trio()
    return _asyncio().current_task() if trio is None else trio.lowlevel.current_task()
