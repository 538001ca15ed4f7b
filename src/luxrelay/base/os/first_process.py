"""Gives a command the duties of an init process when it is process 1 of a container.

Linux delivers a signal to process 1 only if that has a handler, so `docker stop` would wait in vain
for a command that relies on the default action. Process 1 also inherits all orphans, which remain
as zombies until it waits for them. So the command runs in a child, and process 1 does nothing else.
This is not left to an init in our image, because users also install the command into their own.
"""

import os
import signal
import sys
from contextlib import suppress
from typing import Final

_SI_KERNEL: Final = 0x80
"""The ``si_code`` of a signal that a terminal has sent."""


def fork_if_first_process() -> None:
    """Return in the process that is to run the command; call it before any thread starts."""
    if sys.platform != "linux" or os.getpid() != 1:
        return
    keyboard = {signal.SIGINT, signal.SIGQUIT}
    forwarded = {signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2, *keyboard}
    awaited = {signal.SIGCHLD, *forwarded}
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # if ignored, the child's status would be lost
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, awaited)  # first, so that none is missed
    child = 0
    with suppress(OSError):  # at a limit of processes, the command runs as process 1
        child = os.fork()
    if not child:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        return
    while True:
        received = signal.sigwaitinfo(awaited)
        if received.si_signo == signal.SIGCHLD:
            _reap(child)
        elif received.si_code != _SI_KERNEL or received.si_signo not in keyboard:
            os.kill(child, received.si_signo)  # a terminal's Ctrl-C reaches the child by itself


def _reap(child: int) -> None:
    """Collect all processes that have ended; exit as a shell would if the command is among them."""
    while (ended := os.waitpid(-1, os.WNOHANG))[0]:
        if ended[0] == child:
            code = os.waitstatus_to_exitcode(ended[1])
            os._exit(code if code >= 0 else 128 - code)
