"""A new user's first hour; first_hour.py runs it where only the base wheel is installed.

The README to the letter, an allow-list, a stream and a channel with 1 MB over ``kill -9`` of the
relay, then export, import and a relay on the imported folder. Whatever is read is compared with
what was written, in order: nothing is lost or repeated. Only the relay and the commands on its
folder come from the environment with the node.

Usage, in an empty folder: ``python first_hour_user.py LUXRELAY_WITH_NODE``.
"""

import json
import os
import random
import re
import shlex
import signal
import sys
from contextlib import ExitStack
from itertools import islice
from pathlib import Path

from environments import ROOT, dev_port, output, running

from luxrelay import Channel

CLIENT = Path(sys.executable).with_name("luxrelay")
DEADLINE_S = 900
"""Seconds for all of it; a bound for a hang."""
STREAM, FILES, CLUB = "/hour/1/stream", "/hour/1/files", "/hour/1/club"
LINES = [f"line {number}\n" for number in range(600)]
MEGABYTE = random.Random(21).randbytes(1_000_000)
CONFIG = Path("relay", "relay.toml")


def typed(line: str, command: Path = CLIENT, code: int = 0) -> str:
    """Run a line of arguments; see `environments.output`."""
    return output([command, *shlex.split(line)], code=code)


def same(found: object, expected: object) -> None:
    """Fail with both values unless they are equal."""
    assert found == expected, f"{found!r:.8000} instead of {expected!r:.8000}"


class Hour:
    """The steps, in their order."""

    def __init__(self, node: Path, stack: ExitStack) -> None:
        """Start the relay; ``stack`` ends all processes."""
        self.node, self.stack, self.port = node, stack, dev_port()
        self.start()

    def start(self) -> None:
        """Run `luxrelay dev`, on the same ports and folder each time."""
        command = [self.node, "dev", "--dir", CONFIG.parent, "--port", str(self.port)]
        self.relay = self.stack.enter_context(running(command, "ready"))

    def stop(self) -> None:
        """End the relay in order."""
        self.relay.terminate()
        same(self.relay.wait(), 0)

    def missing_parts(self) -> None:
        """Ask each installation for what it lacks, and for what it has."""
        wanted = "luxrelay[node]," if sys.version_info < (3, 15) else "Python 3.14"
        assert f"needs {wanted}" in typed("dev", code=1)
        assert "luxrelay[archive]" in typed("archive query --out . --sql SELECT", self.node, code=1)
        typed("doctor")
        typed("sim run propagation --nodes 20", self.node)

    def readme(self) -> None:
        """Type its commands, and run its program twice."""
        page = (ROOT / "README.md").read_text()
        dev, pub, sub = re.findall(r"^ {4}luxrelay (.*?)(?: +#.*)?$", page, re.MULTILINE)
        same(dev, "dev")
        typed(pub)
        same(typed(f"{sub} --count 1"), "hello\n")
        program, _ = re.findall(r"```python\n(.*?)```", page, re.DOTALL)
        for first in (1, 4):
            expected = "".join(f"{first + number} order {number}\n" for number in range(3))
            same(output([sys.executable, "-c", program]), expected)

    def allow_list(self) -> None:
        """List a wallet address, and publish with its secp256k1 key."""
        address = json.loads(typed("keys new member.pem --scheme secp256k1 --json"))["address"]
        member = {"type": "wallet", "value": address}
        policy = {"owner": member, "writers": {"mode": "allowlist", "list": [member]}}
        Path("policy.json").write_text(json.dumps(policy))
        signed = typed(f"policy sign policy.json --key member.pem --network devnet --topic {CLUB}")
        CONFIG.with_name("club.policy").write_text(signed)
        with CONFIG.open("a") as file:
            file.write(f'[[namespace]]\ncontent_topic = "{CLUB}"\npolicy_file = "club.policy"\n')
        self.stop()
        self.start()
        self._club("before")

    def _club(self, text: str) -> None:
        assert "was refused" in typed(f"pub {CLUB} stranger", code=1)
        typed(f"pub {CLUB} {text} --key member.pem")

    def crash(self) -> None:
        """Kill the relay under `pub`, `sub` and a channel, which go on when it is back."""
        with (
            running([CLIENT, "pub", STREAM, "--wait-max-s", str(DEADLINE_S)]) as pub,
            running([CLIENT, "sub", STREAM, "--position", "position", "--count", "500"]) as sub,
            Channel(FILES, "alice", "alice.pem", state="alice", wait_s=DEADLINE_S) as alice,
            Channel(FILES, "bob", "bob.pem", state="bob") as bob,
        ):
            print(*LINES[:200], sep="", end="", file=pub.stdin, flush=True)
            read = list(islice(sub.stdout, 200))
            alice.send(MEGABYTE)
            print(*LINES[200:400], sep="", end="", file=pub.stdin, flush=True)
            read.append(sub.stdout.readline())
            self.relay.kill()
            same(self.relay.wait(), -signal.SIGKILL)
            pub.stdin.writelines(LINES[400:])
            pub.stdin.close()
            alice.send(b"while it is away")
            self.start()
            same(pub.wait(), 0)
            same([*read, *sub.stdout], LINES[:500])
            same(sub.wait(), 0)
            same([each.message for each in islice(bob, 2)], [MEGABYTE, b"while it is away"])
        # Less than the number of lines, since a busy `pub` packs them.
        newest = typed(f"sub {STREAM} --json --count {len(LINES)}").splitlines()[-1]
        self.last_seq = json.loads(newest)["header"]["seq"]

    def move(self) -> None:
        """Export, import, and run a relay on the new folder, with a new token."""
        self.stop()
        typed("store export relay/data --with-state --out messages.jsonl", self.node)
        typed("store import relay/moved messages.jsonl --with-state", self.node)
        Path("relay/data").rename("relay/gone")
        CONFIG.write_text(CONFIG.read_text().replace('data_dir = "data"', 'data_dir = "moved"'))
        typed(
            f"node token new moved --config {CONFIG} --scope read --scope publish --out token",
            self.node,
        )
        typed(f"context add moved 127.0.0.1:{self.port} --token-file token")
        typed("context use moved")
        self.relay = self.stack.enter_context(
            running([self.node, "node", "run", "--config", CONFIG])
        )

    def go_on(self) -> None:
        """Write once more everywhere; old readers get the rest, new ones everything."""
        last = json.loads(typed(f"pub {STREAM} last --json --connect-s {DEADLINE_S}"))
        same(last["lastSeq"], self.last_seq + 1)
        lines = [*LINES, "last\n"]
        same(typed(f"sub {STREAM} --position position --count 101"), "".join(lines[500:]))
        same(typed(f"sub {STREAM} --count {len(lines)}"), "".join(lines))
        self._club("after")
        same(typed(f"sub {CLUB} --count 2"), "before\nafter\n")
        with Channel(FILES, "alice", "alice.pem", state="alice") as alice:
            alice.send(b"last")
        with Channel(FILES, "bob", "bob.pem", state="bob") as bob:
            same(next(bob).message, b"last")
        with Channel(FILES, "carol") as carol:
            heard = [each.message for each in islice(carol, 3)]
        same(heard, [MEGABYTE, b"while it is away", b"last"])
        self.stop()


def main() -> None:
    """Play all steps; a traceback tells which one failed or hung."""
    os.environ["XDG_CONFIG_HOME"] = str(Path.cwd())
    signal.signal(signal.SIGALRM, signal.default_int_handler)
    signal.alarm(DEADLINE_S)
    with ExitStack() as stack:
        hour = Hour(Path(sys.argv[1]), stack)
        hour.missing_parts()
        hour.readme()
        hour.allow_list()
        hour.crash()
        hour.move()
        hour.go_on()


if __name__ == "__main__":
    main()
