"""The sandbox's ``docker``: the commands of the manual, and no others."""

import argparse
import json
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from .container import output_of
from .engine import SandboxError
from .sandbox import Sandbox


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="docker", description=__doc__)
    kinds = parser.add_subparsers(required=True)
    volume = kinds.add_parser("volume")
    volume.add_argument("action", choices=["rm"])
    volume.add_argument("name")
    actions = kinds.add_parser("compose").add_subparsers(dest="action", required=True)
    for name, flags in (
        ("up", ["-d", "--wait", "--no-deps", "--force-recreate"]),
        ("stop", []), ("down", []), ("ps", []), ("logs", []),
        ("run", ["--rm", "-T"]), ("exec", ["-T"]),
    ):  # fmt: skip
        action = actions.add_parser(name)
        for flag in flags:
            action.add_argument(flag, action="store_true")
        action.add_argument("words", nargs=argparse.REMAINDER if "-T" in flags else "*")
    return parser


def main(sandbox: Sandbox, words: Sequence[str]) -> int:
    given = _parser().parse_args(words)
    if given.action == "rm":
        sandbox.call("compose.remove_volume", given.name)
        return 0
    profiles = ["--profile=*"] if given.action == "run" else []  # a named service needs none
    project = json.loads(output_of("docker-compose", *profiles, "config", "--format", "json"))
    match given.action:
        case "up":
            options = {"dependencies": not given.no_deps, "recreate": given.force_recreate}
            sandbox.call("compose.up", project, given.words, wait=given.wait, **options)
        case "stop" | "down":
            sandbox.call("compose.stop", project, given.words)
        case "run":
            sandbox.call("compose.run", project, given.words[0], given.words[1:])
        case "exec":
            return subprocess.call(sandbox.call("exec_line", given.words[0], given.words[1:]))
        case "ps":
            print(*(f"{name} {at}" for name, at in sandbox.call("addresses").items()), sep="\n")
        case "logs":
            for name in given.words or project["services"]:
                print((sandbox.state / f"{name}.log").read_text(), end="")
    return 0


if __name__ == "__main__":
    try:
        sys.exit(main(Sandbox(Path(sys.argv[1])), sys.argv[2:]))
    except (SandboxError, subprocess.SubprocessError) as error:
        sys.exit(str(error))
