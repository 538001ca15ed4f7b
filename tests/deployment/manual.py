"""Types the commands of the page on containers in a sandbox."""

import re
import shlex
import subprocess
from pathlib import Path

from .container import ROOT, output_of
from .sandbox import Sandbox

PAGE = (ROOT / "docs/how-to/containers.md").read_text()
TOPIC, GROUP = "/jobs/1/shipping", "packers"
RELAYS = "relay-1", "relay-2", "relay-3"


def commands_under(heading: str) -> str:
    """Return the indented lines from a heading to the next, as a script."""
    section = PAGE.partition(f"# {heading}\n")[2].partition("\n#")[0]
    lines = re.findall(r"^ {4,}(\S.*)$", section, re.MULTILINE)
    assert lines, heading
    return "\n".join(lines)


def quoted(command: str) -> str:
    """Return a command that the page names in its text."""
    assert f"`{command}`" in PAGE, command
    return command


class Shell:
    """An empty folder on the sandbox's machine."""

    def __init__(self, sandbox: Sandbox, folder: Path) -> None:
        folder.mkdir()
        self.sandbox, self.folder = sandbox, folder
        own = {
            "LUXRELAY_CA_FILE": "ca.pem",
            "XDG_CONFIG_HOME": "../config",
            "XDG_STATE_HOME": "../own",
        }
        self._environment = sandbox.environment() | {x: f"{folder}/{at}" for x, at in own.items()}

    def type(self, script: str) -> str:
        line = self.sandbox.line(["sh", "-ec", script], self.folder)
        return output_of(*line, env=self._environment, timeout_s=1500, stdin=subprocess.DEVNULL)

    def execute(self, relay: str, *command: str) -> str:
        """Run a command in a relay's container."""
        return self.type(shlex.join(self.sandbox.call("exec_line", relay, command)))

    def succeeds(self, script: str) -> bool:
        try:
            self.type(script)
        except subprocess.SubprocessError:
            return False
        return True

    def start(self, *command: str) -> subprocess.Popen[bytes]:
        """Start a program that ends with its input."""
        line = self.sandbox.line(command, self.folder)
        return subprocess.Popen(line, env=self._environment, stdin=subprocess.PIPE)
