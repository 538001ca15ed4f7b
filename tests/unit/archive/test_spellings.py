"""A relay that is down is recognised as one of a cluster only by its host and a fitting port."""

import pytest

from luxrelay.spark.source.relays.spellings import sync_addresses

ONE, TWO, THREE = "127.0.0.1", "127.0.0.2", "127.0.0.3"


@pytest.mark.parametrize(
    ("answering", "peer", "absent", "is_recognised"),
    [
        (f"{TWO}:9641", f"{ONE}:9641", "localhost:9641", True),
        (f"{TWO}:9645", f"{ONE}:9641", "localhost:9645", True),
        (f"{ONE}:9645", f"{TWO}:9641", f"{TWO}:9645", True),
        (f"{ONE}:9645", f"{TWO}:9641", f"{TWO}:9655", False),
        (f"{ONE}:9645", f"{TWO}:9641", f"{THREE}:9645", False),
        (f"{ONE}:9641", f"{ONE}:9651", f"{ONE}:9661", False),
    ],
)
def test_an_absent_relay_is_found_among_the_sync_peers(answering, peer, absent, is_recognised):
    found = sync_addresses([absent], {answering: ["a-peer-id", peer]})
    assert found == ({absent: peer} if is_recognised else {})
