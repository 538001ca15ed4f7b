"""Stands in for Docker's engine: runs the services that the real `docker-compose config` prints.

As in Docker, a secret is a bind mount with the host's owner and mode, a new volume takes those of
the image's folder, and a service has a name only while it runs. A container that ends is not
restarted.
"""

import re
import shutil
import socket
import stat
import threading
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from .container import Container, Image, Mount, Specification
from .engine import Engine, SandboxError, wait_for

_KEYS = {
    "cap_add", "cap_drop", "command", "depends_on", "entrypoint", "environment", "healthcheck",
    "image", "network_mode", "networks", "ports", "profiles", "read_only", "restart",
    "secrets", "security_opt", "stop_grace_period", "tmpfs", "ulimits", "user", "volumes",
}  # fmt: skip


class Compose:
    """Each method takes the project as ``docker-compose config --format json`` prints it."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._started_as: dict[str, Mapping] = {}
        self._published: set[int] = set()

    def up(self, project, names, *, wait: bool, dependencies: bool, recreate: bool) -> None:
        services = project["services"]
        needed = {x for name in names or services for x in services[name].get("depends_on", ())}
        names = [name for name in names or services if name not in needed]
        for name in needed if dependencies else ():
            self.run(project, name, ())
        for name in names:
            running = name in self._engine.running()
            if recreate or not running or self._started_as[name] != services[name]:
                self.stop(project, [name])
                self._start(project, name)
        for name in names if wait else ():
            self._wait_until_healthy(name, services[name].get("healthcheck"))

    def run(self, project, name: str, command: Sequence[str]) -> None:
        if (code := self._start(project, name, command).exit_code(1200)) != 0:
            raise SandboxError(f"{name} ended with {code}:\n{self._engine.log(name).read_text()}")

    def stop(self, project, names: Sequence[str]) -> None:
        for name in names or project["services"]:
            if container := self._engine.running().get(name):
                container.stop(_seconds(self._started_as[name].get("stop_grace_period", "10s")))
            self._name_services()

    def remove_volume(self, name: str) -> None:
        path = self._engine.state / "volumes" / name
        used = (x.source for each in self._engine.running().values() for x in each.spec.mounts)
        if not path.is_dir() or path in used:
            raise SandboxError(f"the volume {name} does not exist, or is in use")
        shutil.rmtree(path)

    def _start(self, project, name: str, command: Sequence[str] = ()) -> Container:
        service = self._started_as[name] = project["services"][name]
        spec = self._specification(project, name)
        container = self._engine.start(
            replace(spec, command=command or spec.command),
            networked=service.get("network_mode") != "none",
        )
        self._name_services()
        for port in service.get("ports", ()):
            if (published := int(port["published"])) not in self._published:
                listener = socket.create_server((port.get("host_ip", ""), published))
                _in_thread(_forward, listener, (name, port["target"]))
                self._published.add(published)
        return container

    def _specification(self, project, name: str) -> Specification:
        service = project["services"][name]
        if unknown := service.keys() - _KEYS:
            raise SandboxError(f"{name}: the sandbox does not implement {sorted(unknown)}")
        image = self._engine.image(service["image"], name)
        mounts = [Mount(each) for each in service.get("tmpfs", ())]
        for each in service.get("secrets", ()):
            mounts += [Mount(each["target"], Path(project["secrets"][each["source"]]["file"]))]
        for each in service.get("volumes", ()):
            source = Path(each["source"])
            if each["type"] == "volume":
                source = self._volume(project["volumes"][each["source"]], image, each["target"])
            mounts += [Mount(each["target"], source, each.get("read_only", False))]
        return Specification(
            name=name,
            image=image,
            entrypoint=_unescaped(service.get("entrypoint")),
            command=_unescaped(service.get("command")),
            environment=service.get("environment", {}),
            user=service.get("user"),
            capabilities=service.get("cap_add", ()),
            mounts=mounts,
            read_only=service.get("read_only", False),
        )

    def _volume(self, volume: Mapping, image: Image, target: str) -> Path:
        path, model = self._engine.state / "volumes" / volume["name"], Path(f"{image.root}{target}")
        if not path.exists():
            path.mkdir(parents=True)
            if model.is_dir():
                shutil.chown(path, model.stat().st_uid, model.stat().st_gid)
                path.chmod(stat.S_IMODE(model.stat().st_mode))
        return path

    def _name_services(self) -> None:
        running = self._engine.running().items()
        self._engine.names.records = {name: [x.address] for name, x in running if x.address}

    def _wait_until_healthy(self, name: str, check: Mapping | None) -> None:
        def is_healthy() -> bool:
            time.sleep(_seconds(check["interval"]))
            return self._engine.container(name).succeeds(command, _seconds(check["timeout"]))

        if check:
            kind, *command = _unescaped(check["test"])
            command = command if kind == "CMD" else ["sh", "-c", *command]
            wait_for(is_healthy, f"{name} to be healthy")


def _unescaped(words: Sequence[str] | None) -> list[str] | None:
    return words and [each.replace("$$", "$") for each in words]


def _seconds(duration: str) -> int:
    units = {"h": 3600, "m": 60, "s": 1}
    return sum(int(count) * units[unit] for count, unit in re.findall(r"(\d+)([hms])", duration))


def _in_thread(work, *arguments) -> None:
    threading.Thread(target=work, args=arguments, daemon=True).start()


def _forward(listener: socket.socket, target: tuple[str, int]) -> None:
    """Publish a port as docker-proxy does: it accepts, and closes if the container does not."""

    def connect(near: socket.socket) -> None:
        with near, suppress(OSError), socket.create_connection(target, 5) as far:
            far.settimeout(None)
            _in_thread(_copy, near, far)
            _copy(far, near)

    while True:
        _in_thread(connect, listener.accept()[0])


def _copy(source: socket.socket, sink: socket.socket) -> None:
    with suppress(OSError):
        sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while data := source.recv(65_536):
            sink.sendall(data)
    with suppress(OSError):
        sink.shutdown(socket.SHUT_RDWR)
