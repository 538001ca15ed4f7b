"""Asks whether a period is complete, and waits for that."""

import json
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import replace
from datetime import datetime
from typing import Final
from urllib.parse import urlencode

from luxrelay.base.parsing.text import is_text
from luxrelay.bus.constants import MAX_U64
from luxrelay.bus.model.resolution import Resolution, topic_or_pattern
from luxrelay.bus.model.verdict import PeriodQuestion, judge
from luxrelay.client.calls import Call, GatewayResponse
from luxrelay.client.core.ports import BasicRuntime
from luxrelay.client.core.subscriptions.start import unix_ms
from luxrelay.errors import (
    BusArgumentError,
    ClientArgumentError,
    ClientRefusedError,
    ClientUnreachableError,
)

POLL_S: Final = 1.0
"""A relay's resolved time advances this often."""
_SECONDS_MAX: Final = 10**11
"""A smaller number is a time in seconds, or before 1973."""


def resolved_call(
    topic: str, since: datetime | int, until: datetime | int, members: Iterable[str] | None
) -> tuple[Call[Resolution], PeriodQuestion]:
    """Return the call for a period, and its question; raises `ClientArgumentError`."""
    try:
        topic_or_pattern(topic)
    except BusArgumentError as error:
        raise ClientArgumentError(error.what, where="topic", hint=error.hint) from None
    since_ms, until_ms = _time_ms(since, "since"), _time_ms(until, "until")
    if until_ms <= since_ms:
        raise ClientArgumentError("the period must end after its start", where="until")
    fields = {"topic": topic, "since_ms": since_ms, "until_ms": until_ms}
    if (names := None if members is None else _names(members)) is not None:
        fields["members"] = ",".join(names)
    target = f"/v1/resolved?{urlencode(fields)}"
    call = Call(target=target, read=_read)
    return call, PeriodQuestion(since_ms, until_ms, names)


def is_unknown(answer: Resolution) -> bool:
    """Return whether another relay may know more, as beside one that was added today."""
    return answer.state == "unknown"


def judged(topic: str, question: PeriodQuestion, answers: Mapping[str, Resolution]) -> Resolution:
    """Return the answer that has decided the verdict."""
    verdict = judge(question, {topic: answers})
    found = min(answers.values(), key=lambda each: each.state != verdict.state)
    return replace(
        found,
        state=verdict.state,
        losses=verdict.losses,
        reason=found.reason or verdict.reason,
    )


def _time_ms(value: object, where: str) -> int:
    if isinstance(value, datetime):
        return max(0, unix_ms(value, where))
    if type(value) is not int or not (value == 0 or _SECONDS_MAX <= value <= MAX_U64):
        raise ClientArgumentError("a datetime or Unix milliseconds are expected", where=where)
    return value


def _names(members: object) -> list[str]:
    if isinstance(members, Iterable) and not isinstance(members, str):
        names = list(members)
        if all(isinstance(each, str) and each and is_text(each) for each in names):
            return names
    raise ClientArgumentError("a list of names is expected", where="members", hint='["carrier"]')


def _read(answer: GatewayResponse) -> Resolution:
    return Resolution.of(json.loads(answer.body))


async def until_closed(
    runtime: BasicRuntime, ask: Callable[[], Awaitable[Resolution]], timeout_s: float
) -> Resolution:
    """Ask until the period is no longer open or the time is up; a wait outlasts a restart."""
    until = runtime.now() + timeout_s
    while True:
        try:
            if (found := await ask()).state != "open" or runtime.now() >= until:
                return found
        except (ClientUnreachableError, ClientRefusedError) as error:
            is_final = isinstance(error, ClientRefusedError) and error.status < 429
            if is_final or runtime.now() >= until:
                raise
        await runtime.sleep(max(0.0, min(POLL_S, until - runtime.now())))
