"""The archive's pages, views, proofs and copies show records, also after an erasure."""

import json

import pyarrow.compute as pc
import pytest
from archives import archive_of
from bare_relay import KEY, SIGNED_MS, lane_of
from deltalake import DeltaTable, write_deltalake
from lane_packs import id_of, pack_of, served, without

from luxrelay.archive import ArchiveReader, records_of, restore
from luxrelay.archive.query import records
from luxrelay.archive.query.serving import ArchiveStore
from luxrelay.archive.query.store_query import StoreQueryService
from luxrelay.bus import MsgHeader
from luxrelay.bus.erasure.orders import Erasures, Order, OrderScope
from luxrelay.bus.records.excerpt import Excerpt, sign_pack
from luxrelay.bus.records.pack import new_pack, pack
from luxrelay.cli.main import main
from luxrelay.errors import ArchiveArgumentError, ProofError
from luxrelay.node.store import RelayStore, RelayStoreConfig
from luxrelay.node.store.reading.query import NamespaceQuery
from luxrelay.spark.rows.rules import ArchiveRules
from luxrelay.spark.rows.schema import RECORD_COLUMNS

LANE = lane_of("/orders")
PLAIN = served(LANE, 1, b"plain")
WHOLE = served(LANE, 2, pack_of(LANE, 2, [b"one", b"two", b"three"]))
CUT = served(LANE, 3, pack_of(LANE, 3, [b"four", b"secret", b"", b"private"]))
UNSIGNED = served(LANE, 4, pack([(b"five", b""), (b"six", b"")]))
RECORDS = [
    (id_of(PLAIN), id_of(PLAIN), 0, b"plain"),
    *((id_of(WHOLE, x), id_of(WHOLE), x, y) for x, y in enumerate([b"one", b"two", b"three"])),
    *((id_of(CUT, x), id_of(CUT), x, y) for x, y in ((0, b"four"), (2, b""))),
    *((id_of(UNSIGNED, x), id_of(UNSIGNED), x, y) for x, y in enumerate([b"five", b"six"])),
]


@pytest.fixture(scope="module")
def out(tmp_path_factory):
    """A relay has erased one record of `CUT`, and an order of the archive another."""
    rules = ArchiveRules(_erasures=Erasures([Order(OrderScope.MESSAGE, id_of(CUT, 3), 1)]))
    messages = [PLAIN, WHOLE, without(CUT, 1), UNSIGNED]
    return archive_of(tmp_path_factory.mktemp("archive"), messages, rules=rules)


@pytest.mark.parametrize("limit", [1, 2, 3, 8])
@pytest.mark.parametrize("descending", [False, True])
def test_pages_count_records(out, limit, descending, monkeypatch):
    monkeypatch.setattr(records, "FIRST_BYTES", 1)
    reader, pages, cursor = ArchiveReader(out), [], b""
    ask = reader.search if limit % 2 else lambda **more: reader.by_namespace(LANE, **more)

    while not pages or cursor:
        page = ask(limit=limit, cursor=cursor, descending=descending)
        pages.append([(x.place.content_id, x.pack_id, x.index, x.body) for x in page.messages])
        cursor = page.next_cursor

    expected = RECORDS[::-1] if descending else RECORDS
    assert pages == [expected[at : at + limit] for at in range(0, len(expected), limit)]


@pytest.mark.slow
def test_the_views_have_the_same_records(out):
    sql = ArchiveReader(out).sql
    for view, column in (("records", "payload"), ("chat", "arrow_cast(text, 'Binary')")):
        found = sql(f"SELECT content_id, pack_id, index, {column} FROM {view} ORDER BY seq, index")  # noqa: S608
        assert [tuple(row.values()) for row in found.to_pylist()] == RECORDS
    assert sql("SELECT sum(records) AS n FROM messages").to_pylist() == [{"n": len(RECORDS)}]


def test_other_engines_get_the_same_records(out):
    rows = DeltaTable(out / "messages").to_pyarrow_dataset().to_table().sort_by("seq")
    blobs = pc.coalesce(rows["blob"], rows["remainder"])

    found = records_of(rows["content_id"], blobs, rows["omitted"]).to_pylist()

    assert [*map(len, found)] == [1, 3, 2, 2]
    assert [tuple(x.values()) for each in found for x in each] == [
        (content_id, index, payload) for content_id, _, index, payload in RECORDS
    ]


@pytest.mark.slow
def test_a_table_without_the_columns_of_records_is_read_as_records(tmp_path):
    table = archive_of(tmp_path, [UNSIGNED]) / "messages"
    rows = DeltaTable(table).to_pyarrow_dataset().to_table().drop_columns([*RECORD_COLUMNS])
    write_deltalake(table, rows, mode="overwrite", schema_mode="overwrite")
    reader, ids = ArchiveReader(tmp_path), [each[0] for each in RECORDS[-2:]]

    assert [x.place.content_id for x in reader.search().messages] == ids
    assert reader.sql("SELECT content_id FROM chat ORDER BY index")[0].to_pylist() == ids


def test_a_record_is_proven_alone(out, tmp_path, capsys):
    reader = ArchiveReader(out)
    for message, index, payload in ((WHOLE, 1, b"two"), (CUT, 0, b"four")):
        assert main(["archive", "prove", f"--out={out}", id_of(message, index).hex()]) == 0
        (file := tmp_path / "proof").write_text(capsys.readouterr().out)
        assert main(["verify", str(file)]) == 0
        assert payload.decode() in capsys.readouterr().out
        assert b"three".hex() not in file.read_text()

    with pytest.raises(ArchiveArgumentError, match="no such message"):
        reader.message_proof(id_of(CUT, 1))
    with pytest.raises(ProofError, match="only as a whole"):
        reader.message_proof(id_of(UNSIGNED, 0))
    assert reader.message_proof(id_of(UNSIGNED, 0), whole_pack=True).blob == UNSIGNED.blob


def test_a_record_in_json_discloses_no_other(out):
    service, question = StoreQueryService(out), {"namespace": LANE.hex(), "proof": "true"}
    cursor = service.answer(question | {"limit": "2"})["nextCursor"]

    (found,) = service.answer(question | {"limit": "1", "cursor": cursor})["messages"]

    assert (found["blob"], found["payload"], found["index"]) == (None, "0x" + b"two".hex(), 1)
    excerpt = Excerpt.decode(MsgHeader.decode(WHOLE.header), bytes.fromhex(found["excerpt"][2:]))
    assert (excerpt.rows, found["proof"]["index"]) == ({1: (b"two", b"")}, 1)
    assert b"three".hex() not in json.dumps(found)


def test_relays_get_whole_packs_and_excerpts(out, tmp_path):
    expected = [(PLAIN.blob, b""), (WHOLE.blob, b""), (None, without(CUT, 1, 3).excerpt)]
    query = NamespaceQuery(namespace_id=LANE, limit=3)

    with RelayStore.open(tmp_path, RelayStoreConfig.small(), now_ms=SIGNED_MS) as store:
        done = restore(ArchiveReader(out), store, now_ms=SIGNED_MS)

        assert (done.stored, done.whole) == (4, True)
        for each in (store, ArchiveStore(out)):
            assert [(x.blob, x.excerpt) for x in each.query(query, SIGNED_MS).messages] == expected


@pytest.mark.slow
def test_the_views_have_the_ids_and_the_delay_of_compressed_packs(tmp_path):
    def compressed(seq):
        payloads = [b"%d" % index + b"." * 2000 for index in range(3)]
        blob = new_pack((payloads, [b"Ra\0", b"", b"Rc\0k"]), compress=True, delay_ms=2000)
        place = {"namespace": LANE, "seq": seq, "timestamp": SIGNED_MS}
        return served(LANE, seq, sign_pack(blob, KEY, **place, seed=bytes(32)))

    reader = ArchiveReader(archive_of(tmp_path, [compressed(1), without(compressed(2), 0)]))

    found = reader.sql("SELECT text, id, delay_s, key FROM chat ORDER BY seq, index")

    fields = [("a", None), (None, None), ("c", "k")]
    rows = [(f"{n}" + "." * 2000, x, 2.0, y) for n, (x, y) in enumerate(fields)]
    assert [tuple(row.values()) for row in found.to_pylist()] == rows + rows[1:]
    assert [(x.id, x.key, x.delay_s) for x in reader.search().messages[-1:]] == [("c", "k", 2.0)]
