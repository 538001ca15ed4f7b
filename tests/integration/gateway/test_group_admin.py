"""The lag of groups in the command, the routes and the metrics; reset and delete."""

import json
import os
import subprocess
import sys
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from ports import held_port  # in tests/support

from luxrelay import Client, DeadLetter, connect
from luxrelay.bus import SigningKey
from luxrelay.bus.proofs.storage_receipt import peer_text
from luxrelay.cli.main import main
from luxrelay.client import LaneSigner
from luxrelay.node.core.groups import runner
from luxrelay.node.core.groups.jobs import dispatch, oldest
from luxrelay.node.core.groups.recent import REUSE_FACTOR, RecentStatuses
from luxrelay.node.health.groups import UNATTENDED_MS, group_problems
from luxrelay.node.metrics.gateway import gateway_metrics
from luxrelay.sync.messages import WireMessage

from .conftest import PARENT, TOPIC, now_ms
from .test_consumer_groups import (  # noqa: F401
    DEAD,
    PRIVATE,
    WAIT_S,
    Relay,
    delivered,
    handle,
    one,
    orders,
    payloads_of,
    relay,
    relays,
)

# ruff: noqa: F811  the fixtures are imported
Command = Callable[..., tuple[int, str]]


@pytest.fixture
def command(relay: Relay, monkeypatch: pytest.MonkeyPatch, capsys: Any) -> Command:
    """Run ``luxrelay group``; it returns the exit code and all that was printed."""
    monkeypatch.setenv("LUXRELAY_TOKEN", relay.stand.token("read", "admin"))

    def run(action: str, *words: str) -> tuple[int, str]:
        address = relay.stand.address if action == "list" else relay.stand.admin_address
        code = main(["group", action, "--gateway", address, *words])
        return code, "".join(capsys.readouterr())

    return run


def lag(command: Command) -> int:
    (row,) = json.loads(command("list", TOPIC, "--json")[1])
    return int(row["lag"])


def test_list_reset_and_delete(
    relay: Relay, command: Command, eventually: Callable[..., Any]
) -> None:
    assert command("list") == (0, "no consumer groups\n")
    relay.subscriber(PRIVATE, group="audit").close()
    member = relay.member()
    relay.publish(*orders(5))
    assert handle(member, 2) == orders(2)
    heading, *rows = command("list")[1].splitlines()
    assert heading.split()[:4] == ["topic", "group", "members", "lag"]
    assert [TOPIC, "billing", "1", "3"] in [each.split()[:4] for each in rows]

    code, said = command("delete", TOPIC, "billing")
    assert (code, "1 connected members" in said) == (1, True)
    member.close()
    assert command("reset", TOPIC, "billing", "--to", "earliest")[0] == 0
    assert lag(command) == 5
    assert command("reset", TOPIC, "billing", "--to", "latest")[0] == 0
    assert lag(command) == 0

    eventually(lambda: command("delete", TOPIC, "billing")[0] == 0)
    assert command("list", TOPIC) == (0, "no consumer groups\n")
    code, said = command("delete", TOPIC, "billing")
    assert (code, "no such group" in said, "new enough" in said) == (1, True, False)


def test_every_relay_of_a_list_is_asked(relay: Relay, command: Command) -> None:
    """One that is down costs its own rows only, and the exit code."""
    relay.member()
    away = f"127.0.0.1:{held_port()}"
    code, said = command("list", "--each-relay", "--gateway", f"{away},{relay.stand.address}")
    assert code == 1
    assert said.splitlines()[-2].split()[:3] == [TOPIC, "billing", relay.stand.address]
    assert f"luxrelay: {away}: " in said


def test_a_listener_without_the_route(relay: Relay, command: Command) -> None:
    code, said = command("delete", TOPIC, "billing", "--gateway", relay.stand.address)
    assert (code, "give the admin listener" in said) == (1, True)


def metrics(relay: Relay) -> dict[str, Any]:
    stats = replace(relay.stand.service.stats(), groups=[relay.status()])  # not a reused count
    samples = (sample for family in gateway_metrics(stats) for sample in family.samples)
    return {sample.name: (sample.labels, sample.value) for sample in samples}


def test_the_metrics(relay: Relay) -> None:
    relay.member().close()
    relay.publish(*orders(3))
    assert [each.lag for each in relay.stand.service.stats().groups] == [3]
    samples = metrics(relay)
    labels = {"topic": TOPIC, "group": "billing"}
    assert samples["luxrelay_group_lag"] == (labels, 3)
    assert samples["luxrelay_group_expired_total"] == (labels, 0)


def test_a_slow_count_is_reused() -> None:
    now, reads = [0.0], list[float]()

    def read() -> list[Any]:
        reads.append(now[0])
        now[0] += 2
        return []

    recent = RecentStatuses(read, lambda: now[0])
    for now[0] in (0, 2, 1 + 2 * REUSE_FACTOR, 2 + 2 * REUSE_FACTOR):
        recent()
    assert reads == [0, 2 + 2 * REUSE_FACTOR]


def post(relay: Relay, action: str, body: object, token: str) -> Any:
    return relay.stand.fetch(
        f"/admin/v1/groups/{action}",
        method="POST",
        admin=True,
        authorization=f"Bearer {token}",
        body=json.dumps(body).encode(),
        content_type="application/json",
    )


def test_who_may_call(relay: Relay) -> None:
    stand = relay.stand
    user, admin = stand.token("read", "publish", topics=[TOPIC]), stand.token("admin")
    relay.member(user).close()
    assert stand.fetch("/v1/groups", authorization=f"Bearer {user}").status == 403
    (seen,) = stand.fetch("/v1/groups", authorization=f"Bearer {relay.token}").json["groups"]
    (kind,) = stand.fetch("/v1/groups", authorization=f"Bearer {stand.token('read')}").json[
        "groups"
    ]
    assert (seen["owner"], kind["owner"]) == ("token:tester", "token")
    (whole,) = stand.fetch("/admin/v1/groups", admin=True, authorization=f"Bearer {admin}").json[
        "groups"
    ]
    assert whole["owner"].startswith("token:")
    named = {"topic": TOPIC, "group": "billing"}
    for token in (user, relay.token):
        assert (
            stand.fetch("/admin/v1/groups", admin=True, authorization=f"Bearer {token}").status
            == 403
        )
        assert post(relay, "delete", named, token).status == 403
        assert post(relay, "reset", named | {"to": "latest"}, token).status == 403
    assert relay.status().name == "billing"


def test_wrong_bodies_change_nothing(relay: Relay) -> None:
    relay.member().close()
    relay.publish(b"order")
    admin, good = relay.stand.token("admin"), {"topic": TOPIC, "group": "billing", "to": "latest"}
    wrong: Any
    for name in good:
        for wrong in (None, 1, ["latest"], {}):
            assert post(relay, "reset", good | {name: wrong}, admin).status == 400
    for wrong in ([], {"topic": TOPIC}, good, {"topic": [], "group": "billing"}):
        assert post(relay, "delete", wrong, admin).status == 400
    assert post(relay, "reset", good | {"group": "../billing"}, admin).status == 404
    assert relay.status().lag == 1


def test_dead_letters_are_shown_and_put_back_once(
    relay: Relay,
    monkeypatch: pytest.MonkeyPatch,
    capsys: Any,
    eventually: Callable[..., Any],
    tmp_path: Path,
) -> None:
    monkeypatch.setenv("LUXRELAY_TOKEN", relay.token)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    own = peer_text(relay.stand.relay.parts.identity.public_field[1:])

    def run(action: str, *words: str, code: int = 0) -> str:
        assert main(["group", action, TOPIC, "--gateway", relay.stand.address, *words]) == code
        return str(capsys.readouterr().out)

    relay.publish(b"bad\x1b[2J")
    socket = relay.socket(window=1)
    failed = delivered(socket, 1)[0]["contentId"]
    socket.send(type="report", reject=[failed], errors={failed: "no such item"})
    eventually(lambda: relay.status().dead_lettered)
    with Client(connect(relay.stand.address, relay.token)) as stranger:
        header = relay.subscriber().receive(60).header
        stranger.publish(DEAD, b"noise")
        stranger.publish(
            DEAD,
            DeadLetter(
                topic=TOPIC, group="x", attempts=1, reason="", header=header, payload=None
            ).encode(),
        )
    capsys.readouterr()
    _, _, row, forged = run("dead-letters", "--trust", own).splitlines()
    assert row.split()[2:] == [
        "billing",
        "1",
        "reject",
        "dead",
        "no",
        "such",
        "item",
        "bad\\x1b[2J",
    ]
    assert "untrusted" in forged
    words = "--all", "--trust", own
    assert run("retry", *words, code=1)[0] == "1"  # the forged one is left out
    assert run("retry", *words, "--group", "billing")[0] == "0"
    assert payloads_of(delivered(socket, 1)) == [b"bad\x1b[2J"]


def test_a_blocked_group_shows_in_the_list_and_on_the_health_page(
    relay: Relay, command: Command, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dispatch, "PAYLOAD_WAIT_S", 0.0)
    signed = relay.signer.sign(b"apart", now_ms())
    relay.stand.ingest.history(PARENT, [WireMessage(header=signed.header, blob=b"")])
    socket = relay.socket(window=1, member="w", ordered=True)
    assert socket.until("blocked")[-1]["reason"] == "payload"
    assert "is blocked at message 1: its payload" in command("list")[1]
    problems = partial(group_problems, relay.stand.relay.groups, now_ms)
    assert [each.check for each in problems()] == ["group-blocked"]
    relay.stand.ingest.history(PARENT, [WireMessage(header=signed.header, blob=signed.blob)])
    assert (payloads_of(delivered(socket, 1)), list(problems())) == ([b"apart"], [])


def test_a_group_without_members_counts_its_losses_and_warns(
    relay: Relay, eventually: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(runner, "EXPIRY_CHECK_S", 0.05)
    relay.member().close()
    relay.stand.store.skip_to(relay.signer.namespace_id, PARENT, 7)
    relay.signer.next_seq = 8
    relay.publish(b"waits")
    problems = partial(group_problems, relay.stand.relay.groups, lambda: now_ms() + UNATTENDED_MS)
    eventually(lambda: [each.check for each in problems()] == ["group-backlog", "group-expired"])
    assert (relay.status().expired, relay.status().lag) == (7, 1)


def test_a_hung_job_shows_with_its_worker(
    relay: Relay, command: Command, eventually: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Whatever progress it reports; an older job that waits for its retry is not due."""
    relay.publish(b"fails", b"hangs")
    problems = partial(group_problems, relay.stand.relay.groups, now_ms)
    member = relay.subscriber(group="billing", ack="explicit")
    one(member).nak(3600)
    job = one(member)
    eventually(lambda: relay.status().delayed == 1)
    assert (relay.status().overdue, list(problems())) == (None, [])

    monkeypatch.setattr(oldest, "OVERDUE_S_MIN", 0.2)
    monkeypatch.setattr(oldest, "OVERDUE_ACK_WAITS", 0)
    eventually(lambda: job.in_progress() or relay.status().overdue)

    (row,) = json.loads(command("list", "--json")[1])
    holder = row["overdue"]["holder"]
    assert (row["oldest"]["seq"], row["oldest"]["holder"]) == (2, holder)
    assert (row["overdue"]["cursor"], f".{os.getpid()}." in holder) == (job.cursor, True)
    assert row["oldest"]["ageMs"] >= row["overdue"]["ageMs"] > 0
    assert f"may hang: {holder} has held message 2" in command("list")[1]
    assert [(x.check, holder in x.text) for x in problems()] == [("group-overdue", True)]
    assert metrics(relay)["luxrelay_group_overdue_seconds"][0]["member"] == holder
    job.ack(wait=True)
    assert "luxrelay_group_overdue_seconds" not in metrics(relay)


def test_the_oldest_job_is_known_without_members_and_after_a_restart(relay: Relay) -> None:
    early = LaneSigner(SigningKey.generate(), PARENT)
    relay.publish(*orders(3))
    member = relay.subscriber(group="billing", ack="explicit")
    first, second, third = (one(member) for _ in range(3))
    first.ack()
    third.ack(wait=True)
    member.close()
    relay.stand.stop()
    relay.start()
    assert relay.status().oldest.header == second.header

    relay.stand.publish([early.sign(b"older", now_ms() - 20_000)])
    assert relay.status().oldest.header.namespace_id == early.namespace_id
    assert metrics(relay)["luxrelay_group_oldest_age_seconds"][1] >= 20
    relay.admin("reset", "latest")
    assert relay.status().oldest is None


@pytest.mark.slow
def test_a_program_is_killed_with_its_children_at_its_time_limit(
    relay: Relay, tmp_path: Path, eventually: Callable[..., Any]
) -> None:
    relay.publish(b"hangs", b"fails", b"good")
    script = 'read x; echo "$x $JOB_ATTEMPT"; [ $x = hangs ] && sleep 600; [ $x = good ] || exit 3'
    words = ["group", "work", TOPIC, "billing", "--gateway", relay.stand.address]
    words += ["--job-timeout-s", "2", "--max-attempts", "1", "--", "sh", "-c", script]
    with subprocess.Popen(
        [sys.executable, "-m", "luxrelay", *words],
        env=os.environ | {"LUXRELAY_TOKEN": relay.token, "XDG_CONFIG_HOME": str(tmp_path)},
        stdout=subprocess.PIPE,
    ) as worker:
        try:
            letters = relay.subscriber(DEAD)
            errors = {
                x.payload: x.error for x in (DeadLetter.decode(one(letters).payload) for _ in "12")
            }
            eventually(lambda: relay.status().lag == 0)
        finally:
            worker.terminate()
        printed, _ = worker.communicate(timeout=WAIT_S)  # a living child would keep the pipe open
    assert (worker.returncode, sorted(printed.splitlines())) == (
        0,
        [b"fails 1", b"good 1", b"hangs 1"],
    )
    assert errors == {
        b"hangs": "the handler ran longer than 2 s",
        b"fails": "the program ended with exit code 3",
    }


def test_a_program_that_does_not_exist_takes_no_job(command: Command) -> None:
    code, said = command("work", TOPIC, "billing", "--", "no-such-program")
    assert (code, "no such program" in said) == (1, True)
