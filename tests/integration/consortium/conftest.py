"""Firms and mock partners that end with their test."""

from contextlib import ExitStack, closing
from itertools import count

import pytest
from mock_partner import MockPartner
from tests.history.firms import Firms


class OneDiskFirms(Firms):
    """The tests publish at one of a firm's two relays while the other is away."""

    def found(self, *arguments, **options):
        relays = super().found(*arguments, **options)
        for relay in relays:
            relay.set("node", default_replicas=1)
        return relays


@pytest.fixture
def firms(tmp_path):
    with closing(OneDiskFirms(tmp_path)) as made:
        yield made


@pytest.fixture
def new_partner(firms):
    """A maker of mocks that the roster lists."""
    with ExitStack() as stack:
        numbers = count(1)

        def make(name="liar"):
            mock = stack.enter_context(closing(MockPartner(next(numbers))))
            firms.steward("add", name, mock.address)
            return mock

        yield make
