"""Which refusals of one relay end a call although another relay is down."""

import pytest

from luxrelay.client.core.relay_choice import RelayChoice, Round
from luxrelay.errors import ClientRefusedError


@pytest.mark.parametrize(("where", "is_final"), [("revoked user", True), ("token", False)])
def test_a_revoked_user_is_sent_to_no_other_relay(where, is_final):
    refusal = ClientRefusedError("the token is refused")
    refusal.status, refusal.problem = 401, {"code": "gateway.token", "where": where}
    attempts = Round(RelayChoice(["a", "b"], ["a", "b"], ["a", "b"]))
    assert attempts.failed("a", refusal) is (refusal if is_final else None)
