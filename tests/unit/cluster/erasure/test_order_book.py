"""Which orders a relay takes, and what its file survives."""

import pytest

from luxrelay._cluster.erasure import book as books
from luxrelay._cluster.erasure.book import OrderAuthority, OrderBook
from luxrelay._cluster.erasure.order_file import OrderFile
from luxrelay.bus import SignatureScheme, SigningKey
from luxrelay.bus._erasure import Order, OrderScope

NOW = 1_764_000_000_000
KEY, OTHER = (SigningKey.from_seed(SignatureScheme.ED25519, bytes([n]) * 32) for n in (1, 2))


def order(number=0, key=KEY, until_ms=NOW, network="devnet/a"):
    return Order(OrderScope.TOPIC, bytes([number]) * 20, until_ms, network).signed(key)


@pytest.fixture
def path(tmp_path):
    return tmp_path / "erasures.jsonl"


@pytest.fixture
def opened(path):
    def open_book(mark=b""):
        book = OrderBook(
            OrderFile(path), OrderAuthority([KEY.public_field], "devnet/a"), lambda: NOW
        )
        return book, book.load(mark)

    return open_book


@pytest.mark.parametrize(
    ("bad", "why"),
    [
        (order(key=OTHER), "does not list"),
        (order(until_ms=NOW + 3_600_000), "future"),
        (order(network="devnet/b"), "another node.network"),
        (order()._replace(target=bytes([9]) * 20), "signature"),
        (order()._replace(scope=OrderScope.SENDER), "signature"),
        (order()._replace(slot=bytes(32)), "signature"),
        (order(until_ms=NOW - 1)._replace(until_ms=NOW), "signature"),
    ],
)
def test_a_bad_order_counts_neither_from_a_peer_nor_from_the_file(opened, path, bad, why):
    book, _ = opened()
    assert why in book.merge([bad, order(1)])
    with path.open("ab") as file:
        file.write(bad.encode() + b"\n" + order(2).encode() + b"\n")

    new, state = book.take()

    assert new == [order(1), order(2)]
    assert book.lines(0, state.length) == [each.encode() for each in new]
    again, erased = opened(state.mark)
    assert (erased, again.take()[0]) == ([order(1)], [order(2)])


def test_a_start_verifies_only_what_the_mark_does_not_cover(opened, path, monkeypatch):
    book, _ = opened()
    book.merge([order(1), order(2)])
    mark = book.state.mark
    book.merge([order(3)])
    verified = []
    monkeypatch.setattr(Order, "is_signed_by", lambda self, _: not verified.append(self))

    assert opened(mark)[1] == [order(1), order(2)]
    assert verified == [order(3)]
    path.write_bytes(path.read_bytes().partition(b"\n")[2])
    assert opened(mark)[1] == []


@pytest.mark.parametrize("end", [b"", b"\r\n\r\n", b'\n{"scope": "to'])
def test_a_file_may_be_cut_off_or_saved_by_an_editor(opened, path, end):
    path.write_bytes(b"\xef\xbb\xbf" + order(1).encode() + end)
    opened()[0].merge([order(2)])

    new, state = opened()[0].take()

    assert (new, state.length) == ([order(1), order(2)], 2)


def test_a_running_relay_writes_a_lost_file_again(opened, path):
    book, _ = opened()
    book.merge([order(1)])
    path.unlink()
    book.take()
    assert OrderFile(path).orders() == [order(1)]


def test_a_full_book_refuses_orders_and_drops_none(opened, monkeypatch):
    monkeypatch.setattr(books, "ORDERS_MAX", 2)
    book, _ = opened()
    assert not book.merge([order(1), order(2), order(1)])
    assert "the most" in book.merge([order(3)])
    assert book.take()[0] == [order(1), order(2)]
