"""A table crosses to a partner only if its topic is shared, and each firm erases for itself."""

import json
from contextlib import closing

import pytest
from forked import run_command
from relay_pages import get, is_ready
from two_firms import FIRMS, TwoFirms

from luxrelay import Client, connect
from luxrelay.errors import KeyErasedError

pytestmark = [pytest.mark.slow, pytest.mark.long]
SHARED, PRIVATE = "/freight/1/shipments", "/freight/1/prices"
SETTING = '\n[[namespace]]\npattern = "/freight/**"\nkeep_latest = true\nttl_ms = 2000\n'


def test_a_partner_gets_the_shared_table_and_fills_in_no_erased_key(tmp_path, capsys, eventually):
    def client(*names):
        return Client(
            connect({firms.at(x).gateway: firms.token_file(x).read_text().strip() for x in names})
        )

    def texts(firm, topic):
        with client(firm) as own, own.table(topic) as table:
            return {key: each.text for key, each in table.items()}

    def start(firm):
        firms.clusters[firm].start(1)
        eventually(lambda: is_ready(firms.at(firm)))

    with closing(TwoFirms(tmp_path, SHARED, capsys)) as firms:
        for firm in FIRMS:
            with (tmp_path / firm / "relay-1/relay.toml").open("a") as file:
                file.write(SETTING)
        start("shipper")
        with client("shipper") as own:
            for topic in (SHARED, PRIVATE):
                own.publish(topic, "loaded", key="crate")
        eventually(lambda: not get(firms.at("shipper").http, "/status")[1]["store"]["messages"])

        start("carrier")
        eventually(lambda: texts("carrier", SHARED) == {"crate": "loaded"}, every_s=0.5)
        assert texts("carrier", PRIVATE) == {}

        home = tmp_path / "shipper"
        files = "--config", home / "relay-1/relay.toml", "--key", home / "erase.key"
        what = "--topic", SHARED, "--record-key", "crate"
        assert json.loads(run_command("node", "erase", *files, *what, "--yes", "--json").stdout)[
            "confirmed"
        ]
        firms.clusters["shipper"].destroy(1)
        start("shipper")
        with client(*FIRMS) as both, pytest.raises(KeyErasedError):
            both.get(SHARED, "crate")
        assert (texts("shipper", SHARED), texts("carrier", SHARED)) == ({}, {"crate": "loaded"})
