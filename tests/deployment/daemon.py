"""PID 1 of a sandbox. It has namespaces of its own, so all that it makes ends with it.

Its network is one bridge, without a route to anything else.
"""

import os
import sys
import threading
import traceback
from contextlib import suppress
from multiprocessing.connection import Connection, Listener
from operator import attrgetter
from pathlib import Path

from .compose import Compose
from .container import BRIDGE, HOST_ADDRESS, PREFIX_BITS, Image, Mount, output_of, stand_in_image
from .control_plane import ControlPlane
from .engine import Engine, SandboxError
from .kubelet import DOMAIN, run_kubelet
from .names import NameServer

_COREDNS_CACHE_S = 30


class Daemon:
    """What `Sandbox.call` reaches. An empty ``namespace`` means Compose."""

    def __init__(self, state: Path, namespace: str) -> None:
        output_of("ip", "link", "set", "lo", "up")
        # With an address of its own, which would otherwise change with its ports.
        output_of("ip", "link", "add", BRIDGE, "address", "02:00:00:00:00:01", "type", "bridge")
        output_of("ip", "address", "add", f"{HOST_ADDRESS}/{PREFIX_BITS}", "dev", BRIDGE)
        output_of("ip", "link", "set", BRIDGE, "up")
        search = f"search {namespace}.svc.{DOMAIN} svc.{DOMAIN} {DOMAIN}\noptions ndots:5\n"
        (state / "resolv.conf").write_text(f"nameserver {HOST_ADDRESS}\n{namespace and search}")
        output_of("mount", "--bind", state / "resolv.conf", "/etc/resolv.conf")
        names = NameServer(_COREDNS_CACHE_S if namespace else 0)
        engine = Engine(state, names, stand_in_image(state / "image", Path(sys.prefix), {}))
        self._engine, self.compose = engine, Compose(engine)
        if namespace:
            arguments = engine, ControlPlane(state)
            threading.Thread(target=run_kubelet, args=arguments, daemon=True).start()

    def set_image(self, name: str, *, mounts: list[dict], **fields) -> None:
        self._engine.images[name] = Image(mounts=[Mount(**each) for each in mounts], **fields)

    def addresses(self) -> dict[str, str | None]:
        return {name: each.address for name, each in self._engine.running().items()}

    def exec_line(self, name: str, command: list[str]) -> list[str]:
        return self._engine.container(name).exec_line(command)

    def answer(self, connection: Connection) -> None:
        with connection, suppress(EOFError, BrokenPipeError):
            method, arguments, options = connection.recv()
            try:
                reply = attrgetter(method)(self)(*arguments, **options), ""
            except SandboxError as error:
                reply = None, str(error)
            except Exception:  # noqa: BLE001  the caller shows it
                reply = None, traceback.format_exc()
            connection.send(reply)


def main(state: Path, namespace: str) -> None:
    os.umask(0o022)
    daemon = Daemon(state, namespace)
    os.chdir(state)  # the path of a socket is limited to 107 bytes
    with Listener("./socket") as listener:
        while True:
            threading.Thread(target=daemon.answer, args=(listener.accept(),), daemon=True).start()


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2])
