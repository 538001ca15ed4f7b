"""Starts the containers of a sandbox, each at an address that none has had before."""

import itertools
import time
from collections.abc import Callable, Mapping
from ipaddress import ip_address
from pathlib import Path

from .container import HOST_ADDRESS, Container, Image, Specification
from .names import NameServer


class SandboxError(Exception):
    """A command cannot be carried out."""


def wait_for(condition: Callable[[], object], what: str, limit_s: float = 300) -> None:
    until = time.monotonic() + limit_s
    while not condition():
        if time.monotonic() > until:
            raise SandboxError(f"waited {limit_s:g} s in vain for {what}")
        time.sleep(0.3)


class Engine:
    def __init__(self, state: Path, names: NameServer, default_image: Image) -> None:
        self.state, self.names = state, names
        self.images: dict[str, Image] = {}
        """By image name, or for the next start only, by a container's name."""
        self.containers: dict[str, Container] = {}
        self._default_image = default_image
        self._numbers = itertools.count(1)

    def image(self, name: str, container: str) -> Image:
        return self.images.pop(container, None) or self.images.get(name, self._default_image)

    def start(self, spec: Specification, *, networked: bool = True) -> Container:
        number = next(self._numbers)
        address = str(ip_address(HOST_ADDRESS) + number) if networked else None
        folder = self.state / "containers" / str(number)
        self.containers[spec.name] = Container(spec, address, folder, self.log(spec.name))
        return self.containers[spec.name]

    def log(self, name: str) -> Path:
        return self.state / f"{name}.log"

    def running(self) -> Mapping[str, Container]:
        return {name: x for name, x in self.containers.copy().items() if x.exit_code() is None}

    def container(self, name: str) -> Container:
        if found := self.running().get(name):
            return found
        raise SandboxError(f"{name} is not running; see {self.log(name)}")
