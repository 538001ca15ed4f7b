"""The tutorial of a shipper and a carrier works as typed, on one machine and on two."""

import re
import shlex
import shutil
import subprocess
import sys
import time
from contextlib import ExitStack

import pytest

from luxrelay import Client
from luxrelay.node.folder import read_runtime

from .output import ShownOutput
from .test_docs_commands import LUXRELAY, ROOT, terminal, typed  # noqa: F401  a fixture

pytestmark = [pytest.mark.slow, pytest.mark.long]
PAGE, TOPIC = "docs/tutorial/two-organisations.md", "/freight/1/orders"
ORDER, FIRMS = "two crates to Bergen", ("shipper", "carrier")
*STEPS, INIT_SHIPPER, INIT_CARRIER, CONTEXT = typed(PAGE)


class Names(dict):
    """What the page calls SHIPPER_KEY, SHIPPER_RELAY and so on."""

    def learn(self, line, said):
        if " cluster init " in line:
            firm, found = line.partition("--out ")[2].split()[0], re.search(r"MEMBER (\S+)", said)
            self[f"{firm.upper()}_ADDRESS"] = found[1]
            self[f"{firm.upper()}_RELAY"] = found[1].rpartition("/")[2]
        elif " keys new " in line:
            self["SHIPPER_KEY"] = re.search(r"address +(\w+)", said)[1]
        elif " resolved " in line:
            self["end"] = re.search(r"period .* to (.*) UTC", said)[1]
        elif " verify order.json " in line:
            self["signed at"] = re.search(r"signed at +(.*) UTC", said)[1]

    def fill(self, line):
        line = re.sub(r"\b(SHIPPER|CARRIER)_\w+", lambda found: self[found[0]], line)
        line = re.sub("(?<=--since ')[^']+", lambda _: self["signed at"], line)
        line = re.sub("(?<=--until ')[^']+", lambda _: self["end"], line)
        return f"{line}; test $? = 3" if " resolved " in line and "--wait" not in line else line


def follow(shown, names, line, type_line, eventually):
    """Type a line that ends by itself, and compare its output if the page shows that."""
    if " status " in line:
        shown.wait(eventually, lambda: type_line(line))
        time.sleep(1)  # `--since` has whole seconds, and must not precede the relays' first reports
        return
    names.learn(line, said := type_line(names.fill(line)))
    if line == STEPS[0] or re.match(
        r"luxrelay (consortium add carrier|keys|pub|verify|sub|res)", line
    ):
        shown.check(said)


def test_on_one_machine(terminal, eventually):  # noqa: F811
    names, relays = Names(), {}

    def client_of(firm):
        token = (terminal.folder / firm / "app.token").read_text().strip()
        return Client(relays[firm].gateway, token)

    with ShownOutput(PAGE) as shown:
        for line in STEPS:
            if " node run " in line:
                config = terminal.folder / line.split()[-1]
                config.write_text(terminal.moved(config.read_text()))
                relays[config.parts[-3]] = terminal.run_node(line, config.parent, eventually)
                continue
            if " sub " in line:
                with client_of("shipper") as other_key:
                    other_key.publish(TOPIC, "not an order")
            follow(shown, names, line, terminal.type, eventually)

    for firm in FIRMS:  # a group of one name at each firm runs every job
        with client_of(firm) as client, client.subscribe(TOPIC, group="workers") as worker:
            assert ORDER in [worker.receive(120).text for _ in range(2)]
            worker.ack()

    terminal.running[0].kill()  # the shipper's relay
    ask = next(names.fill(line) for line in STEPS if " resolved " in line)
    with ShownOutput("docs/explanation/resolved-time.md") as shown:
        shown.wait(eventually, lambda: terminal.type(ask))


class Machine:
    """A network namespace and a folder of its own."""

    def __init__(self, folder, stack, unshare):
        self.folder, self._stack = folder, stack
        folder.mkdir()
        holder = self._start([*unshare, "sh", "-c", "echo; exec cat"], subprocess.PIPE)
        if not holder.stdout.readline():
            pytest.skip("a network namespace cannot be made")
        self.pid = holder.pid
        self.enter = ["nsenter", "-t", str(self.pid), "-U", "-n", "--preserve-credentials"]
        self.exports = f"export XDG_CONFIG_HOME={folder}/config XDG_STATE_HOME={folder}/state"

    def _start(self, words, output):
        process = subprocess.Popen(words, cwd=self.folder, stdin=subprocess.PIPE, stdout=output)
        self._stack.enter_context(process)
        self._stack.callback(process.kill)
        return process

    def begin(self, line):
        self._start([*self.enter, sys.executable, "-m", *shlex.split(line)], subprocess.DEVNULL)

    def type(self, line):
        script = f"{self.exports}; {re.sub('^luxrelay', LUXRELAY, line)}"
        done = subprocess.run(
            [*self.enter, "sh", "-c", script],
            cwd=self.folder,
            capture_output=True,
            text=True,
            timeout=600,
            check=False,
        )
        assert done.returncode == 0, f"{line}\n{done.stdout}\n{done.stderr}"
        return done.stdout


@pytest.fixture
def machines(tmp_path):
    if not all(map(shutil.which, ("unshare", "nsenter", "ip"))):
        pytest.skip("needs unshare, nsenter and ip")
    with ExitStack() as stack:
        shipper = Machine(tmp_path / "one", stack, ["unshare", "-Urn"])
        carrier = Machine(tmp_path / "two", stack, [*shipper.enter, "unshare", "-n"])
        shipper.type(f"ip link add name one type veth peer name two netns {carrier.pid}")
        for number, each in enumerate((shipper, carrier), 1):
            device = each.folder.name
            each.type(f"ip address add 192.0.2.{number}/24 dev {device}")
            each.type(f"ip link set {device} up && ip link set lo up")
        yield shipper, carrier


def test_on_two_machines(machines, eventually):
    (shipper, carrier), names, printed = machines, Names(), {}
    export = re.search(r"export LUXRELAY_CA_FILE.*", (ROOT / PAGE).read_text())[0]
    for line in (INIT_SHIPPER, INIT_CARRIER, *STEPS[2:]):
        is_carriers = re.search(
            r"(--out|--config|--context|context add) carrier|orders.proof", line
        )
        firm, machine = ("carrier", carrier) if is_carriers else ("shipper", shipper)
        home = machine.folder / firm / "relay-1"
        if " node run " in line:
            shutil.copy(shipper.folder / "freight.roster", home)
            machine.begin(line)
            eventually(lambda home=home: read_runtime(home / "data"), 120)
        elif " status " in line:
            eventually(lambda x=line: re.search(r"(?m)^carrier +\w+ +\d{4}-", shipper.type(x)))
            time.sleep(1)  # as in `follow`
        elif " context add " in line:
            machine.exports += f"; {export.replace('shipper', firm)}"
            own = CONTEXT.replace("shipper", firm)
            machine.type(own.replace("2.1:", "2.2:") if is_carriers else own)
        else:
            names.learn(line, said := machine.type(names.fill(line)))
            printed[line.split()[1]] = said
    assert printed["verify"].startswith("verified")
    assert printed["sub"] == f"{ORDER}\n"
    assert printed["resolved"].startswith("complete")
