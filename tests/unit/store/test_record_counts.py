"""The dashboard counts the records in a store, and reads each message once."""

from luxrelay._relay.api.http.dashboard import record_counts
from luxrelay._relay.api.http.dashboard.record_counts import RecordCounts
from luxrelay.bus._pack import pack

from .test_erasure import ROOMY


def test_counts_follow_new_late_and_expired_packs(open_store, forge, parent, now, monkeypatch):
    store, read = open_store(**ROOMY), []
    counts, query = RecordCounts(store), store.query
    monkeypatch.setattr(store, "query", lambda *words: read.append(1) or query(*words))

    def put(seq, records, at=now):
        blob = pack([(b"x", b"")] * records) if records > 1 else b"plain"
        store.put_many([forge.in_lane(seq, 1, blob=blob, at=at)], at)

    def count(at=now):
        (found,) = counts.count([store.heads(parent, b"", 10)[0]], at)
        return found

    ttl_ms = store.config.cold_store_ttl_ms
    later = now + ttl_ms // 2
    put(1, 10)
    put(2, 1)
    put(4, 20, later)
    assert count() == count() == (31, True)
    assert len(read) == 1

    put(3, 5, later)
    assert count() == (36, True)

    put(5, 7, later)
    with monkeypatch.context() as patch:
        patch.setattr(record_counts, "READ_BYTES_MAX", 0)
        assert count() == (37, False)
    assert count() == (43, True)

    read.clear()
    store.expire(now + ttl_ms + 1)
    assert (count(now + ttl_ms + 1), read) == ((32, True), [])
