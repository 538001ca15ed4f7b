"""Shared parts of the archive subcommands: Spark session, folders, relays, output."""

import argparse
import json
import re
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from luxrelay.base.parsing.wire import from_hex
from luxrelay.bus.files.policies import read_policy_file
from luxrelay.bus.policies.signed_policy import SignedPolicy
from luxrelay.bus.policy import RetentionClass
from luxrelay.cli.options.arguments import (
    DEFAULT_RELAY,
    SubParsers,
    add_context_name,
    local_path,
    sync_addresses,
    whole_number,
)
from luxrelay.cli.process.output import ProgressDisplay, print_json, table
from luxrelay.errors import UsageError

if TYPE_CHECKING:
    from luxrelay.archive import ArchiveSession
    from luxrelay.archive.upkeep.maintenance import RetainReport, RetentionConfig
    from luxrelay.archive.upkeep.statements import Statements
    from luxrelay.spark.rows.rules import ArchiveRules

_FILES: Final = (
    ("--tls-ca", "tlsCa", "PEM file with the CA of the relays"),
    ("--tls-certificate", "tlsCertificate", "PEM file with the client certificate"),
    ("--tls-key", "tlsKey", "PEM file with its key"),
    ("--token-file", "tokenFile", "file with a token for a gateway's gRPC port"),
    ("--token-variable", "tokenVariable", "environment variable with such a token"),
)
_OF_RELAY: Final = re.compile(r"([^/=]+:[0-9]{1,5})=(.+)", re.DOTALL)
_SESSION: Final = argparse.ArgumentParser(add_help=False)
_SESSION.add_argument(
    "--master", default="local[2]", metavar="URL", help="Spark master (default %(default)s)"
)
_SESSION.add_argument(
    "--tasks",
    type=whole_number(1, 1_024),
    default=2,
    metavar="N",
    help="parallel tasks (default %(default)s)",
)
_SESSION.add_argument(
    "--memory-mb",
    type=whole_number(512, 1_048_576),
    default=1_024,
    metavar="N",
    help="driver heap, MiB (default %(default)s)",
)
_SESSION.add_argument(
    "--jvm",
    choices=("quick", "optimising"),
    help="a JVM that starts quickly, or one that is faster after some minutes (default: optimising"
    " for ingest --every and with more than two tasks, else quick)",
)
_SESSION.add_argument(
    "--spark",
    action="append",
    default=[],
    metavar="KEY=VALUE",
    help="an additional Spark setting; repeatable",
)
_SESSION.add_argument(
    "--spark-log", type=local_path, metavar="FILE", help="file for Spark's output"
)


def add_action(
    actions: SubParsers,
    name: str,
    summary: str,
    more: str,
    run: Callable[[argparse.Namespace], int],
) -> argparse.ArgumentParser:
    """Return the parser of a subcommand that runs Spark."""
    example = f"luxrelay archive {name} --out archive{more}"
    parser: argparse.ArgumentParser = actions.add_parser(
        name,
        help=summary,
        description=summary,
        epilog=f"example: {example}",
        parents=[_SESSION],
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.set_defaults(run=run)
    add_out(parser)
    return parser


def add_out(parser: argparse.ArgumentParser) -> None:
    """Add --out."""
    parser.add_argument(
        "--out",
        type=archive_root,
        default=Path("archive"),
        metavar="FOLDER",
        help="the archive: a folder, or s3://bucket/prefix",
    )


def archive_root(text: str) -> Path | str:
    """Return a folder, or the text of an S3 root; other URIs are refused."""
    if text.startswith(("s3://", "s3a://")):
        return text
    try:
        return local_path(text)
    except argparse.ArgumentTypeError as error:
        raise argparse.ArgumentTypeError(f"{error}, or s3://bucket/prefix") from None


def add_relays(parser: argparse.ArgumentParser, *, required: bool) -> None:
    """Add --relay, which may be given again, and --context."""
    parser.add_argument(
        "--relay",
        action="append",
        default=[],
        metavar="HOST:PORT",
        help="sync port of a relay, or with a token its gateway's gRPC port; repeatable"
        + (f" (default: the current context's, else {DEFAULT_RELAY})" if required else ""),
    )
    add_context_name(parser, "--relay")
    parser.set_defaults(prepare=_use_named_context)


def _use_named_context(arguments: argparse.Namespace) -> None:
    if arguments.context and not arguments.relay:
        arguments.relay = sync_addresses(arguments.context)


def add_tls(parser: argparse.ArgumentParser) -> None:
    """Add the files by which relays are reached: for TLS, and with a token."""
    for flag, _, text in _FILES:
        value = "NAME" if flag.endswith("variable") else "FILE"
        parser.add_argument(
            flag,
            action="append",
            default=[],
            metavar=value,
            help=f"{text}, read where tasks run; as HOST:PORT={value} for one relay, repeatable",
        )
    parser.add_argument(
        "--token-in-clear", action="store_true", help="send a token to another machine without TLS"
    )


def tls_of(arguments: argparse.Namespace) -> dict[str, str]:
    """Return the options of the source that name such files."""
    options = {"tokenInClear": "true"} if arguments.token_in_clear else {}
    for flag, option, _ in _FILES:
        given: list[str] = getattr(arguments, flag[2:].replace("-", "_"))
        own = [_OF_RELAY.fullmatch(each) for each in given]
        common = [path for path, found in zip(given, own, strict=True) if not found][-1:]
        if files := {found[1]: found[2] for found in own if found}:
            others = {relay: path for relay in arguments.relay for path in common}
            options[option] = json.dumps(others | files)
        elif any(common):
            options[option] = common[0]
    return options


def add_rules(parser: argparse.ArgumentParser) -> None:
    """Add the options that say by which rules messages are checked."""
    parser.add_argument(
        "--policies", type=local_path, action="append", default=[], metavar="FILE",
        help="signed policies from `luxrelay policy sign`; ingest fetches later versions from "
        "the relays; repeatable",
    )  # fmt: skip
    parser.add_argument(
        "--network", metavar="NAME", help="network of the policies and the statements"
    )
    parser.add_argument("--bound", action="store_true", help="the network uses bound signatures")


def rules_of(arguments: argparse.Namespace) -> ArchiveRules:
    """Return the rules that the options name."""
    from luxrelay.spark.rows.rules import ArchiveRules  # noqa: PLC0415  with the extra only

    if arguments.bound and not arguments.network:
        raise UsageError("bound signatures need the network's name", where="--network")
    documents: list[SignedPolicy] = []
    for path in arguments.policies:
        documents += read_policy_file(path)
    return ArchiveRules.of(documents, network=arguments.network, bound=arguments.bound)


def add_finality(parser: argparse.ArgumentParser) -> None:
    """Add the options that name signed statements; --network is the caller's to add."""
    parser.add_argument(
        "--finality", type=local_path, metavar="FILE", help="signed statements, one in hex a line"
    )
    parser.add_argument(
        "--finality-signer",
        action="append",
        default=[],
        metavar="HEX",
        help="public key field of a trusted signer; repeatable",
    )


def statements_of(arguments: argparse.Namespace) -> Statements | None:
    """Return the statements that the options name; None when they name none."""
    from luxrelay.archive.upkeep.statements import Statements  # noqa: PLC0415  with the extra only

    if arguments.finality is None and not arguments.finality_signer:
        return None
    if arguments.finality is None or not arguments.finality_signer or not arguments.network:
        raise UsageError("give a file, its signers and their network", where="--finality")
    try:
        signers = [from_hex(each) for each in arguments.finality_signer]
    except ValueError:
        raise UsageError("a key field must be hex", where="--finality-signer") from None
    return Statements(path=arguments.finality, network=arguments.network, signers=tuple(signers))


def _add_retention(parser: argparse.ArgumentParser) -> None:
    """Add the options that say how long messages are kept."""
    for name, days in (("standard", 30), ("archive", 365)):
        parser.add_argument(
            f"--{name}-days",
            type=whole_number(1, 36_500),
            default=days,
            metavar="N",
            help=f"days that retention keeps the class {name} (default %(default)s)",
        )


def _retention_of(arguments: argparse.Namespace) -> RetentionConfig:
    """Return what those options say."""
    from luxrelay.archive.upkeep.maintenance import RetentionConfig  # noqa: PLC0415  with the extra only

    return RetentionConfig(
        keep_days={
            RetentionClass.STANDARD: arguments.standard_days,
            RetentionClass.ARCHIVE: arguments.archive_days,
            RetentionClass.PERMANENT: None,
        }
    )


@contextmanager
def _showing_steps() -> Iterator[None]:
    """Print the archive's current step on standard error when it takes long."""
    from luxrelay.archive.steps import long_step  # noqa: PLC0415  with the extra only

    ended = threading.Event()

    def watch() -> None:
        with closing(ProgressDisplay()) as progress:
            while not ended.wait(1):
                if text := long_step(time.monotonic()):
                    progress.update(text)

    watcher = threading.Thread(target=watch, name="luxrelay-progress", daemon=True)
    watcher.start()
    try:
        yield
    finally:
        ended.set()
        watcher.join()


@contextmanager
def open_session(arguments: argparse.Namespace) -> Iterator[ArchiveSession]:
    """Run Spark as the options say, and show the progress of long steps."""
    from luxrelay.archive import ArchiveSession  # noqa: PLC0415  with the extra only
    from luxrelay.archive.session import SessionConfig  # noqa: PLC0415  as above
    from luxrelay.archive.steps import step  # noqa: PLC0415  as above
    from luxrelay.archive.tables.root import locate  # noqa: PLC0415  as above

    locate(arguments.out)  # fail on a wrong path before Spark starts
    options = [tuple(each.partition("=")[::2]) for each in arguments.spark]
    if not all(key and value for key, value in options):
        raise UsageError("write KEY=VALUE", where="--spark")
    # The optimising compiler pays off in a service, or where there are cores to spare for it.
    quick = getattr(arguments, "every", None) is None and arguments.tasks <= 2
    config = SessionConfig(
        master=arguments.master,
        tasks=arguments.tasks,
        driver_memory_mb=arguments.memory_mb,
        quick=quick if arguments.jvm is None else arguments.jvm == "quick",
        log_file=arguments.spark_log,
        shows_warnings=False,  # the commands report relays and gaps in their own terms
        options=tuple((key, value) for key, value in options),
    )
    with _showing_steps(), ExitStack() as stack:
        with step("starting Spark"):
            session = stack.enter_context(ArchiveSession(config))
        yield session


def show(arguments: argparse.Namespace, values: dict[str, Any]) -> None:
    """Print values as a table, or as JSON when asked."""
    if arguments.json:
        print_json(values)
    else:
        print(table(("what", "value"), list(values.items())))


def removed(done: RetainReport) -> dict[str, Any]:
    """Return what `show` says of deleted rows."""
    return {
        "messages": done.messages,
        "rawAndRejectedRows": done.others,
        "namespaces": done.namespaces,
        "seconds": round(done.seconds, 1),
    }
