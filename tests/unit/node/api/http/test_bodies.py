"""End users' share of the memory for request bodies."""

import pytest

from luxrelay.errors import GatewayError
from luxrelay.node.api.http.bodies import SHORT_BYTES, Bodies

MIB = 1024 * 1024


def test_large_uploads_of_users_leave_room_for_short_messages_and_the_operator() -> None:
    bodies = Bodies(64 * MIB)
    bodies.hold(8 * MIB, user=b"a")
    with pytest.raises(GatewayError, match="bodies_bytes_max"):
        bodies.hold(1, user=b"a")
    bodies.hold(4 * MIB, user=b"b")
    with pytest.raises(GatewayError, match="bodies_bytes_max"):
        bodies.hold(SHORT_BYTES + 1, user=b"c")

    for number in range(4 * MIB // SHORT_BYTES):
        bodies.hold(SHORT_BYTES, user=b"%d" % number)
    with pytest.raises(GatewayError, match="bodies_bytes_max"):
        bodies.hold(1, user=b"c")
    bodies.hold(48 * MIB)

    bodies.let_go(8 * MIB, user=b"a")
    bodies.hold(4 * MIB, user=b"a")
