"""`MeteredLoop`: a trio loop in a thread of its own, which measures each task's CPU time."""

import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from weakref import WeakKeyDictionary

import trio


class MeteredLoop(trio.abc.Instrument):
    """Runs the tasks that ``start_tasks`` starts, in a thread called ``name``."""

    def __init__(self, start_tasks: Callable[[trio.Nursery], None], name: str) -> None:
        self._start_tasks = start_tasks
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self._cancel: Future[Callable[[], None]] = Future()
        """Set once the loop runs, or has failed to start."""
        self._cpu_s: WeakKeyDictionary[trio.lowlevel.Task, float] = WeakKeyDictionary()
        self._step_ended_s = 0.0

    def start(self) -> None:
        """Return once the loop runs the tasks; raises what prevented that."""
        self._thread.start()
        self._cancel.result()

    def stop(self) -> None:
        """Cancel the tasks and wait until they have ended; may be called again."""
        with suppress(trio.RunFinishedError):
            self._cancel.result()()
        self._thread.join()

    def task_cpu_s(self) -> float:
        """Return the CPU time of the calling task so far, with the loop's work to wake it."""
        before = self._cpu_s.get(trio.lowlevel.current_task(), 0.0)
        return before + time.thread_time() - self._step_ended_s

    def after_task_step(self, task: trio.lowlevel.Task) -> None:
        """Add the thread's CPU time since the previous step to the task's; trio calls it."""
        now = time.thread_time()
        self._cpu_s[task] = self._cpu_s.get(task, 0.0) + now - self._step_ended_s
        self._step_ended_s = now

    def _run(self) -> None:
        async def main() -> None:
            async with trio.open_nursery() as nursery:
                self._start_tasks(nursery)
                token = trio.lowlevel.current_trio_token()
                self._cancel.set_result(partial(token.run_sync_soon, nursery.cancel_scope.cancel))

        try:
            trio.run(main, instruments=[self])
        except Exception as error:
            if self._cancel.done():
                raise
            self._cancel.set_exception(error)
