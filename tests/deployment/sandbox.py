"""A machine with Docker Compose or Kubernetes, as far as the manual's commands need one."""

import os
import shlex
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import chdir, suppress
from dataclasses import asdict
from multiprocessing.connection import Client
from pathlib import Path

import psutil

from .container import ROOT, Image, stand_in_image
from .engine import SandboxError, wait_for

_PACKAGE = "tests.deployment"
TOOLS = Path(os.environ.get("DEPLOYMENT_TOOLS", ROOT / ".make" / "deployment" / "bin"))
"""docker-compose, kubectl, etcd and the control plane; tools/setup.mk installs them."""


class Sandbox:
    """Everything about it is in the folder ``state``, also each container's log."""

    def __init__(self, state: Path) -> None:
        self.state = state.absolute()

    def start(self, namespace: str = "") -> None:
        """Start it empty; with a Kubernetes whose applications are in ``namespace``, if given."""
        if self._daemon():
            raise SandboxError(f"the sandbox of {self.state} is running; stop it first")
        if os.geteuid() or not (TOOLS / "docker-compose").exists():
            raise SandboxError("the sandbox needs root, and `make .make/deployment/bin/kubectl`")
        if (self.state / "daemon.log").exists():
            shutil.rmtree(self.state)
        self.state.mkdir(mode=0o700, parents=True)
        docker = self.state / "bin" / "docker"
        docker.parent.mkdir()
        module = shlex.join([sys.executable, "-P", "-m", f"{_PACKAGE}.docker", str(self.state)])
        docker.write_text(f'#!/bin/sh\nPYTHONPATH={shlex.quote(str(ROOT))} exec {module} "$@"\n')
        docker.chmod(0o700)
        unshare = "unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"
        daemon = sys.executable, *self._arguments(), namespace
        with (self.state / "daemon.log").open("w") as log:
            # In the background of a shell, because it outlives this process.
            subprocess.run(
                ["/bin/sh", "-c", '"$@" &', "sh", *unshare, *daemon],
                cwd=ROOT, env=self.environment(), stdout=log, stderr=log, process_group=0,
                check=True,
            )  # fmt: skip
        wait_for(self._daemon, f"the sandbox; see {log.name}", 30)
        wait_for(lambda: (self.state / "socket").exists() or not self._daemon(), "the sandbox")
        if not self._daemon():
            raise SandboxError(Path(log.name).read_text())

    def stop(self) -> None:
        """Kill all its processes. Its logs stay until the next start."""
        if daemon := self._daemon():
            daemon.kill()
            wait_for(lambda: not self._daemon(), "the sandbox to end")

    def call(self, method: str, *arguments, **options):
        """Call a method of `Daemon` with plain values: pytest gives this package another name."""
        try:
            with chdir(self.state):
                connection = Client("./socket")
        except OSError as error:
            raise SandboxError(f"no sandbox runs in {self.state}") from error
        with connection:
            connection.send((method, arguments, options))
            result, failure = connection.recv()
        if failure:
            raise SandboxError(failure)
        return result

    def set_image(self, name: str, image: Image) -> None:
        """Say what an image's name stands for; with a relay's name, for its next start."""
        self.call("set_image", name, **asdict(image))

    def set_environment(self, name: str, venv: Path, variables: Mapping[str, str]) -> None:
        """Let a virtual environment stand in for an image."""
        root = Path(tempfile.mkdtemp(prefix="image-", dir=self.state), "root")
        self.set_image(name, stand_in_image(root, venv.absolute(), variables))

    def line(self, command: Sequence[str], directory: Path) -> list[str]:
        """Return the command line that runs ``command`` on the sandbox's machine."""
        if (daemon := self._daemon()) is None:
            raise SandboxError(f"no sandbox runs in {self.state}")
        enter = "nsenter", f"--target={daemon.pid}", "--net", "--mount", "--pid"
        return [*enter, "env", f"--chdir={directory.absolute()}", *command]

    def environment(self) -> dict[str, str]:
        """Return the variables of its commands, which lead to no other cluster and no proxy."""
        path = f"{self.state / 'bin'}:{Path(sys.executable).parent}:{TOOLS}:{os.environ['PATH']}"
        kept = {x: value for x, value in os.environ.items() if not x.lower().endswith("_proxy")}
        kubectl = {"KUBECONFIG": "kubeconfig", "KUBECACHEDIR": "kubectl-cache"}
        return kept | {"PATH": path} | {x: str(self.state / name) for x, name in kubectl.items()}

    def _arguments(self) -> list[str]:
        return ["-m", f"{_PACKAGE}.daemon", str(self.state)]

    def _daemon(self) -> psutil.Process | None:
        for process in psutil.process_iter():
            with suppress(psutil.Error):
                if process.cmdline()[1:4] == self._arguments():
                    return process
        return None
