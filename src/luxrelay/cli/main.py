"""The parser, the exit codes, and the one place that turns an error into a line.

Exit codes: 0 success, 1 a clear error on standard error, 2 wrong usage, 130 interrupted,
143 terminated. `resolved` has 3 to 5 for a period that is not complete.
"""

import argparse
import errno
import os
import shutil
import sys
import warnings
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from importlib import import_module
from typing import TYPE_CHECKING, Final

from luxrelay import __version__
from luxrelay.base.os.first_process import fork_if_first_process
from luxrelay.base.os.signals import early_signals
from luxrelay.cli.commands import COMMANDS, overview
from luxrelay.cli.installed import missing_for, not_installed, requirement_of
from luxrelay.cli.process.loading import lasting_imports
from luxrelay.cli.process.output import prepare_output, printable
from luxrelay.cli.process.stopping import Terminated
from luxrelay.errors import CATALOGUE, LuxRelayError

if TYPE_CHECKING:
    from luxrelay.cli.options.arguments import SubParsers

_FOR_TEAMS: Final = frozenset({"archive", "demo", "sim", "vectors", "policy", "completion"})
"""Commands that write tables and reports for others; what the rest write is their user's only."""
_FULL: Final = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EIO})


def build_parser(only: str = "") -> argparse.ArgumentParser:
    """Return the parser of the whole command, or one that knows a single command of it."""
    parser, commands = _empty_parser()
    if only in COMMANDS:
        if wanted := missing_for(only):
            raise not_installed(wanted)
        import_module(f"luxrelay.cli.{COMMANDS[only].module}").register(commands)
        return parser
    modules = []
    for name, command in COMMANDS.items():
        if wanted := missing_for(name):
            parser.missing[name] = wanted
            commands.add_parser(name, help=f"needs {wanted}")
        elif command.module not in modules:
            modules.append(command.module)
            import_module(f"luxrelay.cli.{command.module}").register(commands)
    return parser


class _MainParser(argparse.ArgumentParser):
    def __init__(self) -> None:
        super().__init__(prog="luxrelay")
        self.missing: dict[str, str] = {}
        """What has to be installed before a command loads."""

    def format_help(self) -> str:
        """Return the commands in sections, which argparse cannot do."""
        width = shutil.get_terminal_size().columns - 2
        return f"{self.format_usage()}\n{overview(self.missing, width)}"


def _empty_parser() -> tuple[_MainParser, SubParsers]:
    parser = _MainParser()
    parser.add_argument("--version", action="version", version=f"luxrelay {__version__}")
    commands: SubParsers = parser.add_subparsers(
        dest="command", metavar="COMMAND", required=True, parser_class=argparse.ArgumentParser
    )
    return parser, commands


def _command_of(words: Sequence[str]) -> str:
    """Return the command that the words name, without loading it.

    Raises:
        SystemExit: they name none; help, version or what is wrong has been printed.

    """
    if words and words[0] in COMMANDS:
        return words[0]
    parser, commands = _empty_parser()
    for name in COMMANDS:
        commands.add_parser(name, add_help=False)
        parser.missing[name] = missing_for(name)
    command: str = parser.parse_known_args(words)[0].command
    return command


@contextmanager
def _private_files(arguments: argparse.Namespace) -> Iterator[None]:
    """Make what a command writes readable by its user only; the caller's mask comes back."""
    from luxrelay.base.os.files import PRIVATE_UMASK  # noqa: PLC0415  the help does without

    if arguments.command in _FOR_TEAMS:
        yield
        return
    before = arguments.umask = os.umask(PRIVATE_UMASK)
    try:
        yield
    finally:
        os.umask(before)


def main(argv: Sequence[str] | None = None) -> int:
    """Run one command and return its exit code."""
    _open_streams()
    prepare_output()
    words = _start_as_program() if argv is None else argv
    if list(words) == ["--version"]:
        print(f"luxrelay {__version__}")
        return 0
    try:
        with ExitStack() as stack:
            early = None
            if list(words[:2]) == ["node", "run"] or list(words[:1]) == ["dev"]:
                # before its libraries, which take seconds
                early = stack.enter_context(early_signals())
            with lasting_imports() if argv is None or early is not None else nullcontext():
                parser = build_parser(_command_of(words))
            arguments = parser.parse_args(words)
            arguments.early = early
            stack.enter_context(_private_files(arguments))
            if "prepare" in arguments:
                arguments.prepare(arguments)
            _warn_of_topics(arguments)
            # PySpark warns of pandas 3, although the archive passes it only Arrow's tables.
            warnings.filterwarnings("ignore", "PySpark does not yet fully support pandas")
            code = _run(arguments)
        sys.stdout.flush()
    except (LuxRelayError, ImportError) as error:
        print(f"luxrelay: {printable(_explained(error, words))}", file=sys.stderr)
        return 1
    except Terminated:
        print("luxrelay: terminated", file=sys.stderr)
        return 143
    except KeyboardInterrupt:
        print("luxrelay: interrupted", file=sys.stderr)
        return 130
    except BrokenPipeError:
        _give_up_output()  # its reader has gone
        return 1
    except OSError as error:
        if error.errno not in _FULL or error.filename is not None:
            raise  # not of writing to standard output: every other is one of ours
        _give_up_output()
        print(f"luxrelay: the output cannot be written: {error.strerror}", file=sys.stderr)
        return 1
    return code


def _start_as_program() -> Sequence[str]:
    """Return the command line. Unlike a call of `main` with arguments, this owns the process."""
    fork_if_first_process()
    return sys.argv[1:]


def _topics(arguments: argparse.Namespace) -> Sequence[str]:
    given = getattr(arguments, "topic", None) or ()
    return [given] if isinstance(given, str) else given


def _warn_of_topics(arguments: argparse.Namespace) -> None:
    """Say when a topic is probably not the one that was meant, whatever the command."""
    for topic in () if arguments.command == "sub" else _topics(arguments):  # its subscriber warns
        from luxrelay.bus.topics.topic_warning import topic_warning  # noqa: PLC0415  slows --help

        is_pattern = arguments.command == "resolved" and "*" in topic
        if not is_pattern and (warning := topic_warning(topic)):
            print(f"luxrelay: {printable(warning)}", file=sys.stderr)


def _explained(error: LuxRelayError | ImportError, words: Sequence[str]) -> str:
    """Return an error's text; that of a failed import says what to install."""
    if isinstance(error, LuxRelayError):
        return str(error)
    wanted = requirement_of(error, words[0] if words else "")
    return str(not_installed(wanted, f"no module {error.name}"))


def _run(arguments: argparse.Namespace) -> int:
    """Run the command; its options may add to an error what only they know."""
    try:
        code: int = arguments.run(arguments)
    except LuxRelayError as error:
        if "explain_error" in arguments:
            arguments.explain_error(error, arguments)
        bad_argument = error.code.endswith(".argument") or error.code == "gateway.request"
        if bad_argument and error.hint == CATALOGUE[error.code].remedy:
            # The default remedy names a docstring or the HTTP API, which this user did not call.
            error.hint = f"See `luxrelay {arguments.command} --help`."
        if topics := _topics(arguments):
            from luxrelay.bus.topics.topic_names import TopicNames  # noqa: PLC0415  slows --help

            names = TopicNames(topics)
            error.what, error.where = names.annotated(error.what), names.annotated(error.where)
        raise
    return code


def _open_streams() -> None:
    """Give a program that was started with a closed stream an empty one: Python has None there."""
    for name, mode in (("stdin", "r"), ("stdout", "w"), ("stderr", "w")):
        if getattr(sys, name) is None:
            # The lowest free descriptor is the closed one; nothing else is to be opened under it.
            setattr(sys, name, os.fdopen(os.open(os.devnull, os.O_RDWR), mode))


def _give_up_output() -> None:
    """Let what is buffered vanish: a second flush at exit must not complain again."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
