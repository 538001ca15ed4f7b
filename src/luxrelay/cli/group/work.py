"""group work: run a program on each job of a consumer group, or post each to a URL.

A program that fails while its worker is stopping, as when systemd signals both, costs no attempt.
"""

import argparse
import json
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from datetime import UTC, datetime
from typing import Any, Final

from luxrelay.base.parsing.wire import to_hex
from luxrelay.bus.model.groups import WAIT_MS_MAX, WINDOW_MAX
from luxrelay.cli.group.options import add_group_settings, chosen_group
from luxrelay.cli.group.post import Poster
from luxrelay.cli.group.receiver import Receiver
from luxrelay.cli.group.watchdog import Watchdog
from luxrelay.cli.group.webhook import NEW_SECRET, Webhook, read_secrets
from luxrelay.cli.options.arguments import SubParsers, add_command, local_path, whole_number
from luxrelay.cli.options.client_options import add_reader_key, reader_key, relay_with_warnings
from luxrelay.cli.options.dates import moment_ms
from luxrelay.cli.options.gateway import add_first_contact, add_gateway
from luxrelay.cli.options.owners import add_owner, chosen_owners
from luxrelay.client.client import Client
from luxrelay.client.config import RETRY_DELAYS_S
from luxrelay.client.connection import CONNECT_S
from luxrelay.client.core.activity import LOG
from luxrelay.client.core.subscriptions.start import Start
from luxrelay.client.subscriber import TopicMessage
from luxrelay.client.workers import JobRules, MayBeStopError
from luxrelay.errors import UsageError

_ANSWER_S: Final = 30
"""How long the receiver at --url may take, unless --job-timeout-s is given."""
_STOPPED: Final = {code for each in (signal.SIGTERM, signal.SIGINT) for code in (-each, 128 + each)}
"""How a signal to stop ends a program, or the shell that runs it."""
_SIGNAL_APART_S: Final = 2.0
"""How much later than such a program the worker may get its signal."""
_EXIT_APART_S: Final = 0.2
"""How much later the worker may get its signal than a program that exits with any other code, as
its own handler of the signal may."""


def register(actions: SubParsers) -> None:
    """Add the command."""
    parser = add_command(
        actions,
        "work",
        "run a program on each job of a group, or post each job to a URL",
        "luxrelay group work /jobs/1/shipping packers --job-timeout-s 60 -- ./ship.sh",
        _work,
    )
    parser.add_argument("topic", metavar="TOPIC", help="the group's content topic")
    parser.add_argument("group", metavar="GROUP", help="the group's name")
    program = parser.add_argument(
        "program",
        nargs="+",
        metavar="PROGRAM",
        help="with its arguments, after --; it gets the payload on standard input, and the "
        "variables JOB_ID (the content id), JOB_ATTEMPT, JOB_MESSAGE_ID (the id that it was "
        "published with, or empty), JOB_KEY, JOB_DELETED and JOB_LATE (1 or empty), and "
        "JOB_ATTRIBUTES (JSON); exit code 0 finishes the job, and any other retries it",
    )
    program.required = False  # "*" would match nothing before an option, and refuse what follows it
    _add_url(parser.add_argument_group("in place of PROGRAM"))
    add_gateway(parser)
    add_first_contact(parser, int(CONNECT_S))
    parser.add_argument(
        "--job-timeout-s",
        type=whole_number(1, WAIT_MS_MAX // 1000),
        metavar="N",
        help="kill the program and its children after N seconds, which fails the attempt; "
        f"with --url, wait so long for an answer (default {_ANSWER_S})",
    )
    parser.add_argument(
        "--concurrency",
        type=whole_number(1, WINDOW_MAX),
        default=1,
        metavar="N",
        help="jobs that run at once (default %(default)s)",
    )
    parser.add_argument(
        "--since",
        type=moment_ms,
        metavar="TIME",
        help="a new group starts at this time, such as 2026-12-24T18:00+01:00",
    )
    add_owner(parser, "make dead letters of all jobs but those")
    add_reader_key(parser)
    add_group_settings(parser.add_argument_group("settings", "The relay keeps them for the group."))


def _add_url(options: argparse._ArgumentGroup) -> None:
    options.add_argument(
        "--url",
        help="post each payload there; 2xx finishes the job, 400, 413 and 422 make a dead letter, "
        "500 fails the attempt, and any other failure pauses the worker",
    )
    options.add_argument(
        "--secret-file",
        type=local_path,
        metavar="FILE",
        help="the Standard Webhooks secret that signs the requests; several on a line each",
    )
    options.add_argument(
        "--content-type", metavar="TYPE", help="of the requests (default application/json)"
    )


class _Program:
    """The handler. It keeps the time limit itself, since a process can be killed."""

    def __init__(self, words: list[str], timeout_s: int | None, umask: int) -> None:
        self._words, self._timeout_s, self._umask = words, timeout_s, umask
        self._rules = JobRules.checked(RETRY_DELAYS_S, timeout_s)
        self._running: set[subprocess.Popen[bytes]] = set()
        self._watchdog = Watchdog(timeout_s)

    def __call__(self, job: TopicMessage) -> None:
        known = {
            "JOB_ID": to_hex(job.header.content_id),
            "JOB_ATTEMPT": str(job.attempt),
            "JOB_MESSAGE_ID": os.fsdecode((job.id or "").encode()),  # UTF-8 in any locale
            "JOB_KEY": os.fsdecode((job.key or "").encode()),
            "JOB_DELETED": "1" if job.deleted else "",
            "JOB_LATE": "1" if job.late else "",
            # One variable for all, so that a sender cannot choose the names of variables.
            "JOB_ATTRIBUTES": json.dumps(job.attributes),
        }
        # In a session of its own its children can be killed with it, and Ctrl-C lets it finish.
        process = subprocess.Popen(  # noqa: S603  the user's own program
            self._words,
            stdin=subprocess.PIPE,
            env=os.environ | known,
            start_new_session=True,
            umask=-1 if sys.platform == "win32" else self._umask,
        )
        with process, self._watchdog.watching(process.pid):
            self._running.add(process)
            try:
                process.communicate(job.payload, self._timeout_s)
            except subprocess.TimeoutExpired:
                _kill(process)
                self._rules.time_out(job)
                return
            finally:
                self._running.discard(process)
        if code := process.returncode:
            how = f"exit code {code}" if code > 0 else f"signal {-code}"
            wait_s = _SIGNAL_APART_S if code in _STOPPED else _EXIT_APART_S
            raise MayBeStopError(f"the program ended with {how}", wait_s)

    def close(self) -> None:
        """Kill what still runs after a second Ctrl-C; its jobs go to other workers."""
        for process in list(self._running):
            _kill(process)
        self._watchdog.close()


def _kill(process: subprocess.Popen[bytes]) -> None:
    if sys.platform == "win32":
        process.kill()
    else:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)


def _work(arguments: argparse.Namespace) -> int:
    if (arguments.program is None) == (arguments.url is None):
        raise UsageError("give either PROGRAM or --url")
    if arguments.url is None:
        _run_program(arguments)
    else:
        _post(arguments)
    return 0


def _run_program(arguments: argparse.Namespace) -> None:
    if arguments.secret_file or arguments.content_type:
        raise UsageError("--secret-file and --content-type need --url", where="PROGRAM")
    if shutil.which(name := arguments.program[0]) is None:  # or every job would be a dead letter
        hint = "give an executable file, or a shell as in: -- sh -c 'COMMANDS'"
        raise UsageError("there is no such program", where=name, hint=hint)
    with (
        _client(arguments) as client,
        closing(_Program(arguments.program, arguments.job_timeout_s, arguments.umask)) as program,
    ):
        _handle_jobs(arguments, client, program)


def _post(arguments: argparse.Namespace) -> None:
    receiver = Receiver(arguments.url, arguments.job_timeout_s or _ANSWER_S)
    if arguments.secret_file is None:
        raise UsageError("it needs --secret-file FILE", where="--url", hint=NEW_SECRET)
    content_type = arguments.content_type or "application/json"
    if not (content_type.isascii() and content_type.isprintable()):
        raise UsageError("a type such as text/plain is expected", where="--content-type")
    webhook = Webhook(read_secrets(arguments.secret_file), content_type)
    with _client(arguments) as client, closing(receiver):
        _handle_jobs(arguments, client, Poster(receiver, webhook))


@contextmanager
def _client(arguments: argparse.Namespace) -> Iterator[Client]:
    with (
        relay_with_warnings(arguments) as relay,
        Client(
            relay, key=reader_key(arguments), owners=chosen_owners(arguments, [arguments.topic])
        ) as client,
    ):
        yield client


def _handle_jobs(
    arguments: argparse.Namespace,
    client: Client,
    handler: Callable[[TopicMessage], None],
    **options: Any,
) -> None:
    group = chosen_group(arguments) or arguments.group
    since_ms = arguments.since
    start: Start = "earliest" if since_ms is None else datetime.fromtimestamp(since_ms / 1000, UTC)
    LOG.warning("waiting for the jobs of the group %s of %s", arguments.group, arguments.topic)
    client.work(
        arguments.topic,
        handler,
        group=group,
        start=start,
        concurrency=arguments.concurrency,
        **options,
    )
