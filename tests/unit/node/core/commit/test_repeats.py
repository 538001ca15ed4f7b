"""A duplicate counts as accepted only if a copy of the same request may have stored it."""

import pytest

from luxrelay.bus import Code, VerdictKind
from luxrelay.errors import GatewayError
from luxrelay.node.core.commit.repeats import RepeatedRequests
from luxrelay.sync.messages import PublishReceipt

ACCEPTED = PublishReceipt(verdict=VerdictKind.ACCEPT, stored=True)
DUPLICATE = PublishReceipt(verdict=VerdictKind.IGNORE, code=Code.DUPLICATE, stored=True)
LIMITED = PublishReceipt(verdict=VerdictKind.IGNORE, code=Code.RATE_LIMITED)


def answer(repeats, *receipts, caller="token", publisher="tab", body=b"body"):
    with repeats.attempt(caller, publisher, body) as corrected:
        return list(corrected(receipts))


def test_only_what_the_first_copy_stored_is_its_own():
    repeats = RepeatedRequests()
    assert answer(repeats, ACCEPTED, LIMITED, DUPLICATE) == [ACCEPTED, LIMITED, DUPLICATE]
    assert answer(repeats, DUPLICATE, DUPLICATE, DUPLICATE) == [ACCEPTED, DUPLICATE, DUPLICATE]


@pytest.mark.parametrize("other", [{"caller": "x"}, {"publisher": "x"}, {"body": b"x"}])
def test_another_request_meets_a_duplicate(other):
    repeats = RepeatedRequests()
    answer(repeats, ACCEPTED)
    assert answer(repeats, DUPLICATE, **other) == [DUPLICATE]


def test_requests_without_a_name_are_unrelated():
    repeats = RepeatedRequests()
    answer(repeats, ACCEPTED, publisher="")
    assert answer(repeats, DUPLICATE, publisher="") == [DUPLICATE]


def test_a_copy_that_is_under_way_may_have_stored_the_message():
    repeats = RepeatedRequests()
    with repeats.attempt("token", "tab", b"body"):
        assert answer(repeats, DUPLICATE, LIMITED) == [ACCEPTED, LIMITED]


def test_a_refused_copy_has_stored_nothing():
    repeats = RepeatedRequests()
    with pytest.raises(GatewayError), repeats.attempt("token", "tab", b"body"):
        raise GatewayError("too fast")
    assert answer(repeats, DUPLICATE) == [DUPLICATE]


def test_the_oldest_request_is_forgotten_at_the_limit():
    repeats = RepeatedRequests(requests_max=2)
    for body in (b"1", b"2", b"3"):
        answer(repeats, ACCEPTED, body=body)
    assert answer(repeats, DUPLICATE, body=b"2") == [ACCEPTED]
    assert answer(repeats, DUPLICATE, body=b"1") == [DUPLICATE]
