"""What Spark and the archive make of real relays' answers about a period; needs no JVM."""

import json

import pytest
from forked import run_command
from partner_lies import now_ms
from tests.history.relays import wait_for

from luxrelay import Client, connect
from luxrelay.node.folder import read_runtime
from luxrelay.spark.source.options import SourceOptions
from luxrelay.spark.source.relays.resolved import ResolvedQuestions

pytestmark = [pytest.mark.slow, pytest.mark.long]
ORDERS, PRIVATE, WAGES = "/freight/1/orders", "/shipper/1/own", "/shipper/wages"


def test_a_period_closes_beside_a_private_topic_a_narrow_token_and_a_stopped_relay(firms, tmp_path):
    first, second = firms.found("shipper", 2, private=["/shipper/**"])
    (north,) = firms.found("north")
    firms.found("unlinked")
    north.set("gateway", grpc_listen="127.0.0.1:0")
    firms.start(first, second, north)
    token, partner = tmp_path / "narrow.token", read_runtime(north.folder / "data").grpc
    words = "--scope=read", "--read-topic-prefix=/freight/", f"--config={north.config}"
    assert not run_command("node", "token", "new", "shipper", *words, f"--out={token}").returncode
    since_ms = now_ms() + 35_000  # after the first reports of all relays
    period = since_ms, since_ms + 1

    def verdict(*relays, topics=f"{ORDERS},{PRIVATE}", for_archive=True, **more):
        given = {"relays": ",".join(relays), "subscribe": topics, "members": "north"} | more
        given["waitForResolved"] = "true"
        if partner in relays:
            given["tokenFile"] = json.dumps({partner: str(token)})
        questions = ResolvedQuestions(SourceOptions.parse(given), for_archive=for_archive)
        return questions.ask(relays, period)[0].verdict()

    def at_second():
        tokens = {each.url: lambda: firms.token for each in (first, second)}
        with Client(connect(tokens, connect_s=1)) as client:
            return client.resolved(ORDERS, *period, members=["north"]).relay == second.peer_id

    by_name = first.sync.replace("127.0.0.1", "localhost")
    wait_for(lambda: now_ms() > since_ms + 30_000, "the period's end", 90)
    wait_for(lambda: verdict(second.sync).state == "complete", "the period", 60)
    assert verdict(second.sync, for_archive=False).state == "unknown"
    assert verdict(second.sync, topics=f"{PRIVATE},{WAGES}").state == "unknown"
    wait_for(lambda: verdict(second.sync, partner).state == "complete", "the partner", 60)
    denied = verdict(second.sync, partner, topics=PRIVATE, for_archive=False, members="[]")
    assert (denied.state, denied.strays) == ("unknown", (partner,))
    assert not at_second()

    first.end()

    # It has never answered at this address, but its peer has lost the link.
    wait_for(lambda: verdict(by_name, second.sync).state == "complete", "the lost link", 30)
    assert at_second()
