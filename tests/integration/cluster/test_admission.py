"""A relay that is not on the open network lets no other relay in."""

import pytest
from ports import held_port
from tests.interop.test_last_release import messages, publish, status, texts

from luxrelay.errors import ConfigError
from luxrelay.node.config.loading import parse_config

SYNC = '[node]\ndata_dir = "data"\n[sync]\nlisten = "192.0.2.1:9641"\n'
TLS = 'tls_certificate = "c"\ntls_key = "k"\n'


@pytest.mark.slow
def test_an_outside_relay_gets_nothing_until_the_relay_is_open(new_node, eventually):
    inside, outside = new_node("inside"), new_node("outside")
    inside.sections["gossip"]["listen"] = [f"/ip4/127.0.0.1/tcp/{held_port()}"]
    there = inside.start()
    publish(there, texts(3))
    outside.sections["gossip"]["bootstrap"] = list(there.gossip)
    outside.sections["sync"]["reconcile_interval_ms"] = 300
    here = outside.start()

    eventually(lambda: "peer is not admitted" in (inside.folder / "log").read_text())
    assert (status(there)["peers"], messages(here)) == ({}, 0)

    assert inside.stop() == 0
    inside.sections["gossip"]["open"] = True
    inside.start()
    eventually(lambda: messages(here) == 3)


@pytest.mark.parametrize("more", ["", TLS])
def test_a_sync_port_beyond_loopback_needs_client_certificates(more, tmp_path):
    with pytest.raises(ConfigError, match="anybody who reaches this port"):
        parse_config(SYNC + more, source="relay.toml", base=tmp_path)


@pytest.mark.parametrize(
    "more", [f'{TLS}tls_client_ca = "a"', "[gossip]\nopen = true", "[gossip]\ndht = true"]
)
def test_mutual_tls_or_the_open_network_allow_such_a_port(more, tmp_path):
    assert parse_config(SYNC + more, source="relay.toml", base=tmp_path).sync_listen
