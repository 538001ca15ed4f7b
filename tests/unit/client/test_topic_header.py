"""The header in which a client names its topics."""

from luxrelay.client import RelayClient
from luxrelay.node.core.access.topic_limit import topics_in


def test_a_relay_reads_the_newest_of_many_short_names():
    with RelayClient("127.0.0.1:1") as client:
        for number in range(1000):
            client.name_topic(f"/{number}")
        header = dict(client._credentials._headers())["Luxrelay-Topic"]

    assert "/999" in topics_in(header)
