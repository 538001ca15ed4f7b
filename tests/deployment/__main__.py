"""Runs a folder of `luxrelay cluster init --compose` or `--kubernetes` without a container runtime.

The relays run in namespaces, as their user, under their names, at a new address after each start.
The sandbox has no route to anything else, so applications, browsers and the manual's `docker
compose` and `kubectl` commands go through `run`. Every image is this checkout's environment unless
`image` names another. It needs root and `make .make/deployment/bin/kubectl`.
"""

import argparse
import os
import subprocess
import sys
from pathlib import Path

import yaml

from .container import ROOT
from .engine import SandboxError, wait_for
from .sandbox import Sandbox


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="tools/sandbox", description=__doc__)
    parser.add_argument(
        "--state", type=Path, default=ROOT / "build" / "sandbox", help="for volumes and logs"
    )
    actions = parser.add_subparsers(dest="action", required=True)
    start = actions.add_parser("start", help="start a sandbox, and a folder's relays in it")
    start.add_argument("folder", type=Path)
    start.add_argument("--empty", action="store_true", help="leave the relays to your commands")
    run = actions.add_parser("run", help="run a command, or a shell, on the sandbox's machine")
    inside = actions.add_parser("exec", help="run a command in a relay's container")
    inside.add_argument("name", metavar="RELAY")
    for each in (run, inside):
        each.add_argument("command", nargs=argparse.REMAINDER)
    for name, noun, summary in (
        ("image", "IMAGE", "let an environment stand in for an image, as if it had been built"),
        ("restart", "RELAY", "replace one relay's container, and wait until it is ready"),
    ):
        each = actions.add_parser(name, help=summary)
        each.add_argument("name", metavar=noun)
        each.add_argument("--venv", type=Path, help="a virtual environment that has luxrelay[node]")
        each.add_argument("--env", action="append", default=[], metavar="NAME=VALUE")
    actions.add_parser("stop", help="kill all that runs in the sandbox")
    return parser


def _namespace(folder: Path) -> str:
    if (folder / "compose.yaml").exists():
        return ""
    return yaml.safe_load((folder / "kustomization.yaml").read_text())["namespace"]


def _type(sandbox: Sandbox, folder: Path, *command: str) -> None:
    line = sandbox.line(command, folder)
    subprocess.run(line, env=sandbox.environment(), check=True)


def _start(sandbox: Sandbox, folder: Path, *, empty: bool) -> None:
    sandbox.start(namespace := _namespace(folder))
    (sandbox.state / "folder").symlink_to(folder.absolute())
    print(f"The logs are in {sandbox.state}.", flush=True)
    if empty:
        return
    if not namespace:
        _type(sandbox, folder, "docker", "compose", "up", "-d", "--wait")
        return
    if namespace != "default":
        _type(sandbox, folder, "kubectl", "create", "namespace", namespace)
    _type(sandbox, folder, "kubectl", "apply", "-k", ".")
    status = "rollout", "status", "--timeout=10m", "statefulset/relay"
    _type(sandbox, folder, "kubectl", "-n", namespace, *status)


def _restart(sandbox: Sandbox, name: str) -> None:
    folder = (sandbox.state / "folder").resolve()
    if namespace := _namespace(folder):
        kubectl = "kubectl", "-n", namespace
        _type(sandbox, folder, *kubectl, "delete", "pod", name)
        wait_for(lambda: name in sandbox.call("addresses"), f"a new {name}")
        _type(
            sandbox, folder, *kubectl, "wait", "--for=condition=Ready", "--timeout=10m", "pod", name
        )
    else:
        _type(sandbox, folder, "docker", "compose", "up", "-d", "--wait", "--force-recreate", name)


def main() -> None:
    given = _parser().parse_args()
    sandbox = Sandbox(given.state)
    match given.action:
        case "start":
            _start(sandbox, given.folder, empty=given.empty)
        case "run" | "exec":
            command = given.command or [os.environ.get("SHELL", "sh")]
            if given.action == "exec":
                command = sandbox.call("exec_line", given.name, command)
            line = sandbox.line(command, Path.cwd())
            sys.exit(subprocess.call(line, env=sandbox.environment()))
        case "image" | "restart":
            if given.venv or given.env or given.action == "image":
                variables = dict(each.split("=", 1) for each in given.env)
                sandbox.set_environment(given.name, given.venv or Path(sys.prefix), variables)
            if given.action == "restart":
                _restart(sandbox, given.name)
        case "stop":
            sandbox.stop()


if __name__ == "__main__":
    try:
        main()
    except (OSError, SandboxError, subprocess.SubprocessError) as error:
        sys.exit(str(error))
