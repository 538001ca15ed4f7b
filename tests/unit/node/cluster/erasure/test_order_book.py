"""Which orders a relay takes, and what its file survives."""

import errno
import os

import pytest

from luxrelay.bus import SignatureScheme, SigningKey
from luxrelay.bus.erasure.erase_keys import RetiredKey, orders_in_force, retirements, statement_of
from luxrelay.bus.erasure.orders import Order, OrderScope
from luxrelay.errors import BusArgumentError, InputError, NodeError
from luxrelay.node.cluster.erasure import book as books
from luxrelay.node.cluster.erasure.book import OrderAuthority, OrderBook
from luxrelay.node.cluster.erasure.order_file import OrderFile

NOW, NETWORK = 1_764_000_000_000, "devnet/a"
KEY, OTHER, THIRD = (
    SigningKey.from_seed(SignatureScheme.ED25519, bytes([n]) * 32) for n in (1, 2, 3)
)


def order(number=0, key=KEY, until_ms=NOW, network=NETWORK):
    return Order(OrderScope.TOPIC, bytes([number]) * 20, until_ms, network).signed(key)


def retirement(retired, signer, kept=(), dropped=()):
    hashes = (tuple(each.digest for each in part) for part in (kept, dropped))
    return RetiredKey(retired.public_field, *hashes, NETWORK).signed(signer)


def lines(*statements):
    return [each.encode() for each in statements]


def text(*statements):
    return b"".join(line + b"\n" for line in lines(*statements))


@pytest.fixture
def path(tmp_path):
    return tmp_path / "erasures.jsonl"


@pytest.fixture
def opened(path):
    def open_book(mark=b"", key=KEY, clock=lambda: NOW):
        book = OrderBook(OrderFile(path), OrderAuthority([key.public_field], NETWORK), clock)
        return book, book.load(mark)

    return open_book


@pytest.mark.parametrize(
    ("bad", "why"),
    [
        (order(key=OTHER).encode(), "does not list"),
        (order(until_ms=NOW + 3_600_000).encode(), "future"),
        (order(network="devnet/b").encode(), "another node.network"),
        (order()._replace(target=bytes([9]) * 20).encode(), "signature"),
        (order()._replace(scope=OrderScope.SENDER).encode(), "signature"),
        (order()._replace(slot=bytes(32)).encode(), "signature"),
        (order(until_ms=NOW - 1)._replace(until_ms=NOW).encode(), "signature"),
        (order().encode()[:-9], "no erasure order"),
        (b"\0\0\0", "no erasure order"),
        (retirement(KEY, OTHER).encode(), "still lists"),
        (retirement(THIRD, OTHER).encode(), "does not list"),
        (retirement(THIRD, KEY)._replace(kept=(bytes(32),)).encode(), "signature"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_a_bad_order_counts_neither_from_a_peer_nor_from_the_file(opened, path, bad, why):
    book, _ = opened()
    assert why in book.merge([bad, order(1).encode()])
    assert book.state.ignored is None
    with path.open("ab") as file:
        file.write(b"\n" + bad + b"\n" + text(order(2)))

    new, state = book.take()

    assert new == [order(1), order(2)]
    assert (state.ignored.first, why in state.ignored.why) == (3, True)
    assert book.lines(0, state.length) == lines(*new)
    again, erased = opened(state.checkpoint)
    assert (erased, again.take()[0]) == ([order(1)], [order(2)])
    assert again.state.ignored == state.ignored

    path.write_bytes(text(order(1), order(2)))
    assert book.take()[1].ignored is None
    assert path.read_bytes() == text(order(1), order(2))


def test_an_order_from_the_future_counts_when_its_time_comes_and_one_for_a_message_at_once(
    opened, path
):
    wide, now = order(until_ms=NOW + 600_000), [NOW]
    single = Order(OrderScope.MESSAGE, bytes(32), wide.until_ms, NETWORK).signed(KEY)
    path.write_bytes(text(wide, single))
    book, _ = opened(clock=lambda: now[0])
    assert book.take()[0] == [single]

    now[0] = wide.until_ms

    new, state = book.take()
    assert (new, state.ignored) == ([wide], None)


def test_a_start_verifies_only_what_the_mark_does_not_cover(opened, path, monkeypatch):
    book, _ = opened()
    book.merge(lines(order(1), order(2)))
    mark = book.state.checkpoint
    book.merge(lines(order(3)))
    verified = []
    monkeypatch.setattr(books, "is_genuine", lambda each: not verified.append(each))

    assert opened(mark)[1] == [order(1), order(2)]
    assert verified == [order(3)]
    path.write_bytes(path.read_bytes().partition(b"\n")[2])
    assert opened(mark)[1] == []


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-32"])
@pytest.mark.parametrize(("between", "end"), [("\n", ""), ("\r\n\r\n", " \r\n"), ("\r", "\r")])
def test_a_file_may_be_saved_by_an_editor(opened, path, encoding, between, end):
    saved = between.join(line.decode() for line in lines(order(1), order(2))) + end
    path.write_bytes(saved.encode(encoding))
    assert OrderFile(path).orders() == [order(1), order(2)]
    opened()[0].merge(lines(order(3)))

    new, state = opened()[0].take()

    assert (new, state.ignored) == ([order(1), order(2), order(3)], None)


@pytest.mark.parametrize("torn", [b'{"scope": "to', bytes(40)])
def test_a_torn_last_line_is_reported_until_the_next_order(opened, path, torn):
    path.write_bytes(text(order(1)) + torn)
    book, _ = opened()
    assert str(book.state.ignored) == "line 2 of erasures.jsonl is ignored (it is cut off)"

    book.merge(lines(order(2)))

    assert (book.take()[0], book.state.ignored) == ([order(1), order(2)], None)
    assert path.read_bytes() == text(order(1), order(2))


@pytest.mark.parametrize(
    ("content", "error"),
    [
        (text(order(1)) + order(2).encode()[:-1], "no erasure order.*jsonl:2"),
        (b"\n# orders\n" + text(order(1)), "no erasure order.*jsonl:2"),
        (text(order(1)._replace(until_ms=5)), "signature.*jsonl:1"),
        (text(order(1)).decode().encode("utf-16-le"), "UTF-16"),
        (text(order(1), retirement(KEY, OTHER)), "retired without it.*jsonl:1"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_a_command_overlooks_no_line(path, content, error):
    path.write_bytes(content)
    with pytest.raises(InputError, match=error):
        OrderFile(path).orders()


def test_a_failed_append_leaves_no_part_of_a_line(opened, path, monkeypatch):
    book, _ = opened()
    book.merge(lines(order(1)))

    def full(_):
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as patched, pytest.raises(NodeError, match="No space"):  # noqa: PT012
        patched.setattr(os, "fsync", full)
        book.merge(lines(order(2)))
    assert (path.read_bytes(), book.take()[0]) == (text(order(1)), [order(1)])


def test_a_running_relay_writes_a_lost_file_again(opened, path):
    book, _ = opened()
    book.merge(lines(order(1)))
    path.unlink()
    book.take()
    assert OrderFile(path).orders() == [order(1)]


def test_a_full_book_refuses_orders_and_drops_none(opened, monkeypatch):
    monkeypatch.setattr(books, "ORDERS_MAX", 2)
    book, _ = opened()
    assert not book.merge(lines(order(1), order(2), order(1)))
    assert "the most" in book.merge(lines(order(3)))
    assert book.take()[0] == [order(1), order(2)]


def test_a_retired_key_keeps_the_listed_orders_and_no_others(opened, path):
    kept, forged, backdated = order(1), order(2), order(3, until_ms=1)
    retired = retirement(KEY, OTHER, [kept], [forged])
    book, _ = opened()
    book.merge(lines(kept, forged))
    book, erased = opened(book.state.checkpoint, OTHER)
    assert (erased, book.state.ignored) == ([kept, forged], None)

    assert not book.merge(lines(retired))

    assert (book.orders(), book.state.withdrawn, book.state.ignored) == ([kept], 1, None)
    assert "retired without it" in book.merge(lines(backdated))
    assert opened(book.state.checkpoint, OTHER)[1] == [kept]
    assert opened(b"", OTHER)[0].take()[0] == OrderFile(path).orders() == [kept]
    path.unlink()
    newcomer, _ = opened(key=OTHER)
    assert not newcomer.merge(lines(kept, forged, retired))
    assert (newcomer.take()[0], newcomer.state.digest) == ([kept], book.state.digest)


def test_ignored_orders_of_a_replaced_key_count_once_it_is_retired(opened, path):
    path.write_bytes(text(order(1), order(2)))
    book, _ = opened(key=OTHER)
    assert (book.take()[0], book.state.ignored.lines) == ([], 2)

    book.merge(lines(retirement(KEY, OTHER, [order(1)])))

    assert book.take()[0] == [order(1)]
    assert book.state.ignored == (1, 2, "the order's key was retired without it")


def test_a_retirement_outlasts_that_of_its_signer_only_if_it_is_kept(opened, path):
    first = retirement(KEY, OTHER, [order(1)], [order(2)])
    stolen = retirement(KEY, OTHER, [order(3)], [order(1)])
    path.write_bytes(text(order(1), order(2), first))
    mark = opened(key=OTHER)[0].state.checkpoint
    assert opened(mark, THIRD)[1] == [order(1)]

    with path.open("ab") as file:
        file.write(text(order(3), stolen, retirement(OTHER, THIRD, [first], [stolen])))

    for each in (mark, b""):
        book, _ = opened(each, THIRD)
        assert (book.orders(), book.state.ignored.first) == ([order(1)], 4)


def test_an_archive_is_given_the_present_keys_alone():
    file = lines(order(1), order(2), retirement(KEY, OTHER, [order(1)], [order(2)]))
    assert orders_in_force(file, "f", [OTHER.public_field]) == [order(1)]
    for signers in ([KEY], [KEY, OTHER]):
        with pytest.raises(BusArgumentError, match="retires a given signer"):
            orders_in_force(file, "f", [each.public_field for each in signers])


def test_many_hashes_take_lines_that_fit_with_the_largest_keys():
    key, hashes = SigningKey.generate(SignatureScheme.ML_DSA_87), [bytes(32)] * 300
    signed = [each.signed(key) for each in retirements(key.public_field, hashes, hashes[:1])]
    assert [statement_of(each.encode()) for each in signed] == signed
    assert [(len(x.kept), len(x.dropped)) for x in signed] == [(0, 1), (128, 0), (128, 0), (44, 0)]
