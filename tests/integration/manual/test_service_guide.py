"""The guide to a service's identity works as typed, against three relays of `cluster init`."""

import re
import shutil
from contextlib import closing

import pytest
from clusters import Cluster  # in tests/support

from luxrelay import Client
from luxrelay.errors import PublishError

from .test_docs_commands import blocks, terminal, typed  # noqa: F401  a fixture

pytestmark = [pytest.mark.slow, pytest.mark.long]
PAGE = "docs/how-to/run-a-service.md"
TOPIC = "/shop/1/orders"
HOSTS = {
    "https://a:9643": "127.0.0.1:9643",
    "https://b:9643": "127.0.0.1:9663",
    "https://c:9643": "127.0.0.1:9683",
}


def test_readers_follow_a_service_through_a_change_of_its_key(terminal, eventually):  # noqa: F811
    new_key, show_key, new_owner, sign, subscribe, next_key, replace_key = typed(PAGE)
    (program,) = blocks(PAGE, "python")
    (policy,) = blocks(PAGE, "json")
    (setting,) = blocks(PAGE, "toml")
    folder = terminal.folder
    terminal.type(f"luxrelay cluster init --relays 3 --topic {TOPIC}")
    shutil.copy(folder / "cluster/app.token", folder)
    cluster = Cluster(folder / "cluster")
    gateways = {host: cluster.moved(local) for host, local in HOSTS.items()}
    values = gateways | {"/run/secrets": str(folder)}

    def filled(text):
        return re.sub("|".join(values), lambda found: values[found[0]], text)

    def address_from(line):
        return re.search(r"address +(\w+)", terminal.type(line))[1]

    def run_service(key_file, text):
        code = program.replace("orders.pem", key_file).replace("two crates", text)
        exec(filled(code), {})  # noqa: S102  our own page

    def printed():
        return (folder / "log").read_text()

    with closing(cluster):
        terminal.type(new_key)
        values["SERVICE"] = address_from(show_key)
        homes = [cluster.folder / f"relay-{number}" for number in (1, 2, 3)]
        cluster.start(1, 2, 3)
        run_service("orders.pem", "before the policy")

        values["OWNER"] = address_from(new_owner)
        (folder / "policy.json").write_text(filled(policy))
        terminal.type(sign)
        for number, home in enumerate(homes, 1):
            shutil.copy(folder / "orders.policy", home)
            with (home / "relay.toml").open("a") as file:
                file.write(setting)
            cluster.reload(number)
            eventually(lambda home=home: "reloaded" in (home / "log").read_text())
        reader = terminal.begin(filled(f"{subscribe} --count 3"))
        eventually(lambda: "before the policy" in printed())
        run_service("orders.pem", "old key")

        values["NEW"] = address_from(next_key)
        replacement = terminal.begin(filled(replace_key))
        eventually(lambda: "the new key may publish" in printed())
        run_service("orders-2.pem", "new key")
        assert replacement.wait(400) == 0, printed()
        assert reader.wait(60) == 0, printed()
        assert "refused" not in printed()

        with pytest.raises(PublishError):
            run_service("orders.pem", "retired key")
        texts = ["before the policy", "new key", "old key"]
        assert sorted(terminal.type(filled(f"{subscribe} --count 3")).splitlines()) == texts
        token = (folder / "app.token").read_text().strip()
        with Client(list(gateways.values()), token, owners={TOPIC: values["OWNER"]}) as client:
            assert sorted(each.text for each in client.history(TOPIC)) == texts
