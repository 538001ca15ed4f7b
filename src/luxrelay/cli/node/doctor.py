"""doctor: checks that everything a node, the demo and the archive need is present.

With ``--config`` or ``--gateway`` it asks instead why nothing arrives at a relay.
"""

import argparse
import importlib.util
import socket
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

from luxrelay.base.os.installation import install_command
from luxrelay.bus.crypto import ed25519
from luxrelay.cli.installed import NODE, has_node, has_package, node_requirement, not_installed
from luxrelay.cli.node.diagnosis import Finding
from luxrelay.cli.node.doctor_relay import relay_findings
from luxrelay.cli.options.arguments import SubParsers, add_command, local_path, whole_number
from luxrelay.cli.options.gateway import add_gateway, use_context
from luxrelay.cli.process.output import print_json, printable, table
from luxrelay.errors import ArchiveError, LuxRelayError, UsageError

_PORTS: Final = (("gossip", 9640), ("sync", 9641), ("http", 9642))


def register(commands: SubParsers) -> None:
    """Add the command."""
    parser = add_command(
        commands,
        "doctor",
        "check this installation, or diagnose a relay that receives nothing, and suggest fixes",
        "luxrelay doctor",
        _run,
    )
    parser.add_argument(
        "--config",
        type=local_path,
        metavar="FILE",
        help="check this configuration file, its peers, and the relay that runs with it",
    )
    add_gateway(parser, default=None)
    group = parser.add_mutually_exclusive_group()
    group.add_argument(
        "--topic",
        metavar="TEXT",
        help="the topic to diagnose, by default at the current context's relay",
    )
    group.add_argument("--namespace", metavar="HEX", help="the namespace to diagnose, by id")
    parser.add_argument("--network", metavar="NAME", help="the network that you expect")
    parser.add_argument(
        "--policy-hash", metavar="HEX", help="the policy hash that the topic's senders use"
    )
    parser.add_argument(
        "--position",
        type=local_path,
        metavar="FILE",
        help="a subscriber's position file for the topic",
    )
    parser.add_argument(
        "--topics-max",
        type=whole_number(1, 100_000),
        default=10,
        metavar="N",
        help="topics to check when none is given (default %(default)s)",
    )
    parser.add_argument("--json", action="store_true", help="print JSON")


def _run(arguments: argparse.Namespace) -> int:
    topic = arguments.topic or arguments.namespace
    if (arguments.policy_hash or arguments.position) and not topic:
        raise UsageError("--policy-hash and --position need a single topic", hint="give --topic")
    if (topic or arguments.network) and not arguments.config:  # only a relay can answer
        use_context(arguments)
    of_relay = arguments.config or arguments.gateway
    findings = [] if of_relay else [finding for check in _CHECKS for finding in check()]
    silent: LuxRelayError | None = None
    try:
        findings.extend(relay_findings(arguments) if of_relay else ())
    except LuxRelayError as error:  # the other findings are still printed
        silent = error
        findings.append(Finding("node", "fail", "the checks could not be finished", "see below"))
    if arguments.json:
        print_json([{s: getattr(f, s) for s in f.__slots__} for f in findings])
    elif of_relay:  # reasons are too long for columns
        for each in findings:
            print(printable(f"{each.state:<5} {each.check:<13} {each.found}"))
            if each.remedy:
                print(printable(f"{'':<19} -> {each.remedy}"))
    else:
        rows = [(f.check, f.state, f.found, f.remedy) for f in findings]
        print(table(("check", "state", "found", "what to do"), rows))
    if silent is not None:
        raise silent
    return 1 if any(finding.state == "fail" for finding in findings) else 0


def _python() -> Iterator[Finding]:
    yield Finding("python", "ok", ".".join(map(str, sys.version_info[:3])))


def _libraries() -> Iterator[Finding]:
    if not has_node():
        wanted = node_requirement()
        yield Finding(wanted, "note", "missing; only a relay needs it", not_installed(wanted).hint)
        for name, extra in (("grpc", "spark"), ("pyarrow", "spark"), ("deltalake", "delta")):
            if has_package("pyspark") and not has_package(name):
                yield Finding(name, "note", "missing", install_command(f"luxrelay[{extra}]"))
        return
    for name, extra in (
        ("rocksdict", ""),
        ("libp2p", ""),
        ("fastecdsa", ""),
        ("grpc", ""),
        ("nacl", ""),
        ("pyspark", "archive"),
        ("deltalake", "archive"),
        ("pyarrow", "archive"),
    ):
        if importlib.util.find_spec(name) is not None:
            yield Finding(name, "ok", "installed")
        elif extra:
            yield Finding(name, "note", "missing", install_command(f"luxrelay[{extra}]"))
        else:
            yield Finding(name, "fail", "missing", install_command(NODE))


def _signatures() -> Iterator[Finding]:
    """Say which backend verifies Ed25519, and why if it is not the faster one."""
    if ed25519.backend() is not ed25519.libsodium:
        yield Finding("signatures", "ok", "luxrelay-speedups")
        return
    why, remedy = f"{ed25519.SWITCH}=0", f"unset {ed25519.SWITCH} to use luxrelay-speedups"
    if not ed25519.switched_off():
        installed = importlib.util.find_spec("luxrelay_speedups") is not None
        why = f"luxrelay-speedups {'does not load' if installed else 'is not installed'}"
        remedy = "to verify faster, with Rust and in a clone: pip install ./packaging/speedups"
    yield Finding("signatures", "note", f"libsodium; {why}", remedy)
    if ed25519.is_cofactored():
        found = "accepts signatures that other relays reject"
        yield Finding("libsodium", "fail", found, "install the wheel of PyNaCl 1.6.2")


def _ports() -> Iterator[Finding]:
    for name, port in _PORTS:
        with socket.socket() as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                probe.bind(("127.0.0.1", port))
            except OSError as error:
                yield Finding(
                    f"port {port} ({name})",
                    "note",
                    error.strerror or "not free",
                    "a relay may be running there: check it with --context NAME or --gateway "
                    f"ADDRESS; for a second one set another {name}.listen in the configuration",
                )
            else:
                yield Finding(f"port {port} ({name})", "ok", "free")


def _folder() -> Iterator[Finding]:
    try:
        with tempfile.TemporaryDirectory() as folder:
            Path(folder, "probe").write_bytes(b"x")
    except OSError as error:
        yield Finding("temporary folder", "fail", str(error), "set TMPDIR to a writable folder")
    else:
        yield Finding("temporary folder", "ok", tempfile.gettempdir())


def _java_and_jars() -> Iterator[Finding]:
    if not has_package("pyspark"):
        yield Finding("java", "note", "not asked", "only the archive needs it")
        return
    from luxrelay.archive.jars import find_jars, jar_folders  # noqa: PLC0415  only with the extra
    from luxrelay.archive.java import find_java  # noqa: PLC0415  only with the extra

    try:
        java = find_java()
        yield Finding("java", "ok", f"{java.major} at {java.path}")
    except ArchiveError as error:
        yield Finding("java", "fail", error.what, error.hint)
    try:
        jars = find_jars(jar_folders())
    except ArchiveError as error:  # the source and the sink need no Delta
        yield Finding("delta jars", "note", error.what, error.hint)
        return
    if jars:
        yield Finding("delta jars", "ok", str(jars[0].parent))
    else:
        yield Finding(
            "delta jars",
            "note",
            "not on this machine",
            "python -m luxrelay.archive.jars fetches them; otherwise Spark does at its first start",
        )


_CHECKS: Final[tuple[Callable[[], Iterator[Finding]], ...]] = (
    _python,
    _libraries,
    _signatures,
    _folder,
    _ports,
    _java_and_jars,
)
