"""One container: a process as PID 1 of its own network, mount, UTS and PID namespaces.

It has the user, capabilities, mounts and read-only root that its specification names. It has no
cgroup and no seccomp filter.
"""

import json
import os
import shlex
import shutil
import signal
import subprocess
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import psutil

ROOT = Path(__file__).resolve().parents[2]
BRIDGE, HOST_ADDRESS, PREFIX_BITS = "bridge0", "10.89.0.1", 16
_USER = 10641
_PATH = "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
_PYTHON_PATHS = (
    "import json, sys, luxrelay.cli.main, luxrelay.cli.cluster, luxrelay.node.node;"
    "print(json.dumps([sys.prefix, sys.base_prefix, *sys.path]))"
)


def output_of(*words: object, timeout_s: float = 120, **options) -> str:
    """Return what a command prints; a failure's text includes the end of it."""
    command = list(map(str, words))
    done = subprocess.run(
        command, capture_output=True, text=True, timeout=timeout_s, check=False, **options
    )
    if done.returncode:
        said = done.stdout[-3000:] + done.stderr[-3000:]
        raise subprocess.SubprocessError(f"{shlex.join(command)}: exit {done.returncode}\n{said}")
    return done.stdout


@dataclass(frozen=True)
class Mount:
    target: str
    source: Path | None = None
    """None for an empty tmpfs."""
    read_only: bool = True


@dataclass(frozen=True, kw_only=True)
class Image:
    """A file system with the defaults of its process; those given here are the Containerfile's."""

    root: Path
    environment: Mapping[str, str]
    mounts: Sequence[Mount] = ()
    user: str = f"{_USER}:{_USER}"
    entrypoint: Sequence[str] = ("luxrelay",)
    command: Sequence[str] = ("node", "run", "--config", "/etc/luxrelay/relay.toml")
    directory: str = "/var/lib/luxrelay"


def stand_in_image(root: Path, venv: Path, variables: Mapping[str, str]) -> Image:
    """Return an image of this machine's ``/usr`` and a virtual environment, both read-only."""
    environment = {"PATH": f"{venv}/bin:{_PATH}", "PYTHONUNBUFFERED": "1"}
    # The containers cannot write bytecode, so they read what the import below leaves here.
    cache = os.environ.get("PYTHONPYCACHEPREFIX") or str(ROOT / "build" / "pycache")
    environment |= {"PYTHONPYCACHEPREFIX": cache, **variables}
    paths = json.loads(output_of(venv / "bin/python", "-P", "-c", _PYTHON_PATHS, env=environment))
    shared = {Path(each) for each in ("/usr", cache, *paths)}
    for name in ("/bin", "/sbin", "/lib", "/lib64", "/etc/ld.so.cache", "/etc/alternatives"):
        shared.add(Path(name))
    (root / "etc").mkdir(parents=True)
    (root / "etc/passwd").write_text(f"luxrelay:x:{_USER}:{_USER}::/var/lib/luxrelay:/bin/false\n")
    (root / "etc/nsswitch.conf").write_text("hosts: files dns\n")
    (root / "var/lib").mkdir(parents=True)
    (root / "var/lib/luxrelay").mkdir(mode=0o700)
    shutil.chown(root / "var/lib/luxrelay", _USER, _USER)
    outermost = (each for each in shared if each.exists() and shared.isdisjoint(each.parents))
    return Image(root=root, environment=environment, mounts=[Mount(str(x), x) for x in outermost])


@dataclass(frozen=True, kw_only=True)
class Specification:
    name: str
    image: Image
    entrypoint: Sequence[str] | None = None
    command: Sequence[str] | None = None
    environment: Mapping[str, str] = field(default_factory=dict)
    user: str | None = None
    groups: Sequence[int] = ()
    capabilities: Sequence[str] = ()
    mounts: Sequence[Mount] = ()
    read_only: bool = False


class Container:
    """Starts at once. Without an ``address`` it has only loopback."""

    def __init__(self, spec: Specification, address: str | None, folder: Path, log: Path) -> None:
        self.spec, self.address = spec, address
        folder.mkdir(parents=True)
        self._link = f"veth{folder.name}"
        (folder / "hosts").write_text(
            f"127.0.0.1 localhost\n{address or '127.0.1.1'} {spec.name}\n"
        )
        shutil.copy("/etc/resolv.conf", folder)
        unshare = "unshare", "--net", "--mount", "--uts", "--pid", "--fork"
        with log.open("a") as out:
            out.write(f"--- {spec.name} starts at {address}\n")
            out.flush()
            self._process = subprocess.Popen(
                [*unshare, "sh", "-ec", self._script(folder)],
                stdin=subprocess.PIPE, stdout=out, stderr=out,
            )  # fmt: skip
        parent = psutil.Process(self._process.pid)
        while not (children := parent.children()):
            assert self._process.poll() is None, f"see {log}"
        self._init = children[0]
        if address:
            peer = "peer", "name", "eth0", "netns", self._init.pid
            output_of("ip", "link", "add", self._link, "type", "veth", *peer)
            output_of("ip", "link", "set", self._link, "master", BRIDGE, "up")
        self._process.stdin.close()

    def _script(self, folder: Path) -> str:
        spec, root = self.spec, folder / "root"
        steps = [["cat"], ["hostname", spec.name], ["ip", "link", "set", "lo", "up"]]
        if self.address:  # `cat` has waited for the link
            steps += [["ip", "address", "add", f"{self.address}/{PREFIX_BITS}", "dev", "eth0"]]
            steps += [["ip", "link", "set", "eth0", "up"]]
        steps += [["mkdir", root], ["mount", "--bind", spec.image.root, root]]
        steps += [["mkdir", "-p", root / "proc"], ["mount", "-t", "proc", "proc", root / "proc"]]
        system = [Mount(f"/etc/{name}", folder / name) for name in ("hosts", "resolv.conf")]
        mounts = [Mount("/dev", Path("/dev"), False), *system, *spec.image.mounts, *spec.mounts]
        for mount in sorted(mounts, key=lambda each: each.target):
            steps += _mounting(mount, root / mount.target.lstrip("/"))
        if spec.read_only:
            steps += [["mount", "-o", "remount,bind,ro", root]]
        entrypoint = spec.entrypoint or spec.image.entrypoint
        command = spec.command or (() if spec.entrypoint else spec.image.command)
        steps += [["exec", "chroot", root, *self._as_its_user([*entrypoint, *command])]]
        return "\n".join(shlex.join(map(str, step)) for step in steps)

    def _as_its_user(self, command: Sequence[str]) -> list[str]:
        spec = self.spec
        user, _, group = (spec.user or spec.image.user).partition(":")
        variables = {"HOME": spec.image.directory, **spec.image.environment, **spec.environment}
        return [
            "/usr/bin/setpriv", f"--reuid={user}", f"--regid={group}", "--no-new-privs",
            f"--groups={','.join(map(str, [group, *spec.groups]))}", "--inh-caps=-all",
            "--bounding-set=-all" + "".join(f",+{each.lower()}" for each in spec.capabilities),
            "/usr/bin/env", "-i", f"--chdir={spec.image.directory}",
            *(f"{name}={value}" for name, value in variables.items()), *command,
        ]  # fmt: skip

    def exec_line(self, command: Sequence[str]) -> list[str]:
        """Return the command line that runs ``command`` in the container."""
        enter = f"--target={self._init.pid}", "--net", "--mount", "--uts", "--pid", "--root"
        return ["nsenter", *enter, *self._as_its_user(command)]

    def succeeds(self, command: Sequence[str], timeout_s: float) -> bool:
        try:
            output_of(*self.exec_line(command), timeout_s=timeout_s)
        except subprocess.SubprocessError:
            return False
        return True

    def exit_code(self, wait_s: float = 0) -> int | None:
        """Return None if it still runs after ``wait_s``."""
        with suppress(subprocess.TimeoutExpired):
            return self._process.wait(wait_s)
        return None

    def stop(self, grace_s: float) -> int | None:
        for number, wait_s in ((signal.SIGTERM, grace_s), (signal.SIGKILL, 60)):
            with suppress(psutil.NoSuchProcess):
                self._init.send_signal(number)
            if (code := self.exit_code(wait_s)) is not None:
                return code
        return None


def _mounting(mount: Mount, target: Path) -> list[list[object]]:
    if mount.source is None:
        return [["mkdir", "-p", target], ["mount", "-t", "tmpfs", "tmpfs", target]]
    make = [["mkdir", "-p", target]]
    if not mount.source.is_dir():
        make = [["mkdir", "-p", target.parent], ["touch", target]]
    return [
        *make,
        ["mount", "--bind", "-o", "ro" if mount.read_only else "rw", mount.source, target],
    ]
