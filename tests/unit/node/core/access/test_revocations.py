"""The list of revoked users: merging, its limit, and a file that is damaged or lost."""

import pytest

from luxrelay.errors import GatewayError, TokenFileError
from luxrelay.node.core.access import revocations
from luxrelay.node.core.access.revocations import REVOKED_FILE, Revocation, Revocations, user_id

ANN, BEN, EVE = map(user_id, ("ann", "ben", "eve"))


def test_the_later_revocation_counts_in_any_order(tmp_path):
    ban, lifted = {ANN: Revocation(10, 9000)}, {ANN: Revocation(20, 20)}
    for name, order in (("a", (ban, lifted)), ("b", (lifted, ban))):
        (folder := tmp_path / name).mkdir()
        for each in order:
            Revocations(folder).merge(each)

        assert Revocations(folder).current() == lifted


def test_a_clock_that_is_behind_still_replaces_a_revocation(tmp_path):
    revoked = Revocations(tmp_path)
    revoked.revoke(ANN, 5000, 1000, 0)

    assert revoked.revoke(ANN, 10, 0, 0) == revoked.current()[ANN] == (5001, 5001)


def test_a_peer_can_be_told_of_what_a_command_has_just_revoked(tmp_path):
    running = Revocations(tmp_path, lambda: 0.0)
    assert not running.current()
    Revocations(tmp_path).revoke(ANN, 100, 0, 0)

    assert not running.current()
    assert set(running.current(age_max_s=0)) == {ANN}


def test_a_full_list_drops_only_a_user_whose_tokens_have_expired(tmp_path, monkeypatch):
    monkeypatch.setattr(revocations, "USERS_MAX", 2)
    revoked = Revocations(tmp_path)
    revoked.revoke(ANN, 100, 0, 1000)
    revoked.revoke(BEN, 200, 0, 1000)
    with pytest.raises(GatewayError, match="2 users are revoked"):
        revoked.revoke(EVE, 300, 0, 1000)
    revoked.revoke(EVE, 1100, 0, 1000)

    assert set(Revocations(tmp_path).current()) == {BEN, EVE}


@pytest.mark.parametrize(
    "text", ["", "[]", '{"version": 2}', '{"version": 1, "users": {"ann": [1, 2]}}']
)
def test_a_damaged_file_stops_a_start_and_restores_nobody(tmp_path, text):
    times = iter(range(0, 100, 2))
    running = Revocations(tmp_path, lambda: next(times))
    running.revoke(ANN, 100, 0, 0)
    (tmp_path / REVOKED_FILE).write_text(text)

    with pytest.raises(TokenFileError, match="revoked users"):
        Revocations(tmp_path).check()
    with pytest.raises(TokenFileError):
        running.merge({BEN: Revocation(1, 1)})
    assert set(running.current()) == {ANN, BEN}
    (tmp_path / REVOKED_FILE).unlink()
    assert set(running.current()) == {ANN, BEN}
