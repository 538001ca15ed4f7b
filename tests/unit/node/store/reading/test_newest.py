"""What memory says of a namespace's next messages is what the database says."""

from collections.abc import Callable
from dataclasses import astuple, replace
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from luxrelay.bus.finality import FinalityRow, FinalityState
from luxrelay.node.store import NamespaceQuery, RelayStore, RelayStoreConfig, StoredMessage
from luxrelay.node.store.hot_cache import HotCache

Opener = Callable[..., RelayStore]
TTL_MS, TOP = 100_000, 6
MESSAGES = st.fixed_dictionaries(
    {"seq": st.integers(1, TOP), "back_ms": st.sampled_from([0, 7, TTL_MS - 20_000])},
    optional={
        "sender": st.just(2),
        "with_blob": st.booleans(),
        "blob": st.sampled_from([b"", b"large" * 20]),
        "ciphertext": st.just(b"secret"),
    },
)
STEPS = st.lists(
    st.lists(MESSAGES, min_size=1, max_size=6) | st.sampled_from(["wait", "expire", "final"]),
    min_size=1,
    max_size=6,
)


def seen(messages: list[StoredMessage]) -> list[tuple[Any, ...]]:
    """Return all that a reader sees; two fields are no part of equality."""
    return [astuple(each)[:-1] for each in messages]


def agrees(store: RelayStore, name: Any, now: int, limit: int, max_bytes: int) -> None:
    """Compare the two behind every position."""
    for after in range(TOP + 2):
        if (newest := store.newest(name, after, limit, max_bytes, now_ms=now)) is None:
            continue
        messages, more = newest
        page, head = (
            store.query(NamespaceQuery(namespace_id=name, from_seq=after), now),
            store.head(name),
        )
        store.mark_regressed(page.messages)
        last = after + len(messages)
        assert seen(messages) == seen([each for each in page.messages if each.seq <= last])
        assert [each.seq for each in messages] == list(range(after + 1, last + 1))
        assert (more, bool(messages)) == (head.latest_seq > last, head.latest_seq != after)
        assert head.floor <= after
        size = sum(len(each.header_bytes) + len(each.blob or b"") for each in messages)
        assert len(messages) <= (limit if size <= max_bytes else 1)


@settings(suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(steps=STEPS, limit=st.sampled_from([2, 100]), max_bytes=st.sampled_from([1, 500, 10_000]))
def test_memory_says_what_the_database_says_or_nothing(  # noqa: PLR0917  fixtures and examples
    tmp_path_factory: pytest.TempPathFactory,
    forge: Any,
    parent: bytes,
    now: int,
    steps: list[Any],
    limit: int,
    max_bytes: int,
) -> None:
    """With holes, rivals, blobs that are large or come later, times that go back, and expiry."""
    config = replace(RelayStoreConfig.small(), cold_store_ttl_ms=TTL_MS, inline_blob_bytes_max=50)
    with RelayStore.open(tmp_path_factory.mktemp("store"), config, now_ms=now) as store:
        sent = []
        for step in [[{"seq": 1, "back_ms": 0}, {"seq": 2, "back_ms": 7}], *steps]:
            if step == "wait":
                now += 25_000
            elif step == "expire":
                store.expire(now)
            elif step == "final":
                last = sent[-1].header
                row = FinalityRow(
                    last.namespace_id, last.seq, last.header_hash, FinalityState.FINALIZED
                )
                store.apply_finality([row], {last.namespace_id: last.seq})
            else:
                wanted = [dict(each) for each in step]
                sent = [
                    forge.message(at=now - x.pop("back_ms"), received_at=now, **x) for x in wanted
                ]
                store.put_many(sent, now)
            agrees(store, parent, now, limit, max_bytes)


@pytest.mark.parametrize(
    ("third", "later_ms", "found"),
    [
        ({}, 0, [2, 3]),
        ({"at": -1}, 0, [2, -3]),
        ({"blob": bytes(5_000)}, 0, [2]),
        ({"seq": 4}, 0, [2]),
        ({"seq": 2, "sender": 2}, 0, None),
        ({"at": 10 - TTL_MS}, 10, [2]),
        ({}, 60_000, None),
    ],
    ids=["plain", "back in time", "large", "hole", "rival", "expired", "a minute old"],
)
def test_memory_has_the_simple_case(  # noqa: PLR0917  fixtures and cases
    open_store: Opener, forge: Any, parent: Any, now: int, third: Any, later_ms: int, found: Any
) -> None:
    """A negative sequence is one that is marked as going back in time."""
    store = open_store(cold_store_ttl_ms=TTL_MS)
    last = forge.message(
        **{"seq": 3, "received_at": now} | third | {"at": now + third.get("at", 0)}
    )
    store.put_many([forge.message(1), forge.message(2), last], now)

    newest = store.newest(parent, 1, 10, 0, now_ms=now + later_ms)

    assert (newest and [-x.seq if x.regressed else x.seq for x in newest[0]]) == found


def test_a_rival_is_never_seen_alone(
    open_store: Opener, forge: Any, parent: Any, now: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A reader takes no lock, so it may come between two steps of the writer."""
    store, keep_all, meanwhile = open_store(), HotCache.keep_all, list[Any]()
    store.put_many([first := forge.message(1)], now)

    def keeping(hot: HotCache, rows: dict[bytes, bytes], due: int) -> None:
        keep_all(hot, rows, due)
        messages, _ = store.newest(parent, 0, 10, 0, now_ms=now) or ([], False)
        meanwhile.extend(each.header for each in messages)

    monkeypatch.setattr(HotCache, "keep_all", keeping)
    store.put_many([forge.message(1, sender=2)], now)

    assert meanwhile == [first.header]
    assert store.newest(parent, 0, 10, 0, now_ms=now) is None
