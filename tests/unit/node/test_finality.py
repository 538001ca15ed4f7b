"""The file of finality statements: what is appended counts, what does not check is told."""

import os
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

import pytest

from luxrelay.bus import MsgHeader, NamespaceId, SignatureScheme, SigningKey, lane, sha3_commitment
from luxrelay.bus.finality import FinalityRow, FinalityState, FinalityStatement
from luxrelay.errors import ConfigError, StoreError
from luxrelay.node import finality
from luxrelay.node.config.loading import parse_config
from luxrelay.node.finality import CUT_LINE_S, REFUSAL_SHOWN_S, FinalityFile
from luxrelay.node.parts.message_limits import make_guards
from luxrelay.node.store import IncomingMessage, NamespaceQuery, RelayStore, RelayStoreConfig

NOW = 1_764_000_000_000

SIGNER, STRANGER = SigningKey.generate(), SigningKey.generate()
NS = NamespaceId(b"\x22" * 20)
HASH = b"\x01" * 32


def line(number: int, seq: int, key: SigningKey = SIGNER) -> str:
    """Return a line that finalizes a sequence."""
    rows = (FinalityRow(NS, seq, HASH, FinalityState.FINALIZED),)
    statement = FinalityStatement(
        network="devnet", number=number, issued_ms=1, rows=rows, signer=key.public_field
    )
    return statement.signed_by(key).encode().hex() + "\n"


@pytest.fixture
def path(tmp_path: Path) -> Path:
    """An empty file of statements."""
    made = tmp_path / "finality.hex"
    made.write_text("# statements of the validator\n")
    return made


def oracle(path: Path) -> FinalityFile:
    """Return an oracle that trusts one signer."""
    return FinalityFile(path, "devnet", [SIGNER.public_field])


def warnings(found: FinalityFile) -> str:
    """Return what health shows."""
    return "\n".join(f"{each.text}; {each.remedy}" for each in found.problems())


def test_statements_count_once_they_are_appended(path: Path) -> None:
    """A refresh takes over what is new, whole lines only."""
    found = oracle(path)
    assert found.finalized_seq(NS) == 0
    with path.open("a") as file:
        file.write(line(1, 1))
        file.write(line(2, 2)[:-20])
    assert found.refresh() == 1
    assert found.finalized_seq(NS) == 1
    assert found.state(NS, 1, HASH) is FinalityState.FINALIZED
    with path.open("a") as file:
        file.write(line(2, 2)[-20:])
    assert found.refresh() == 1
    assert found.finalized_seq(NS) == 2
    assert found.refresh() == 0
    assert (found.applied, found.refused) == (2, 0)


def test_what_does_not_check_is_skipped(path: Path) -> None:
    """A stranger's, a replayed and a garbled statement change nothing and stop nothing."""
    path.write_text(line(1, 1) + line(2, 9, STRANGER) + line(1, 9) + "zz\n" + line(3, 3))
    found = oracle(path)
    assert found.finalized_seq(NS) == 3
    assert (found.applied, found.refused) == (2, 3)


def test_a_file_that_is_replaced_starts_anew(path: Path) -> None:
    """Statements that were applied are passed over in silence; new ones count."""
    path.write_text(line(1, 1))
    found = oracle(path)
    fresh = path.with_suffix(".new")
    fresh.write_text(line(1, 1) + line(2, 2))
    fresh.replace(path)
    assert found.refresh() == 1
    assert (found.finalized_seq(NS), found.refused) == (2, 0)


def test_a_missing_file_stops_the_start_and_not_the_node(path: Path) -> None:
    """At the start it is an error with a hint; later what was said stands."""
    path.write_text(line(1, 1))
    found = oracle(path)
    path.unlink()
    assert found.refresh() == 0
    assert found.finalized_seq(NS) == 1
    assert "cannot be read: No such file" in warnings(found)
    with pytest.raises(ConfigError, match="cannot read the statements"):
        oracle(path)
    path.write_text(line(2, 2))
    assert (found.refresh(), warnings(found)) == (1, "")


def append(path: Path, text: str) -> None:
    with path.open("a") as file:
        file.write(text)


def test_a_large_file_is_read_once(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its size has no limit, and an appended line costs the same whatever is before it."""
    append(path, ("#" * 65_535 + "\n") * 1_100 + line(1, 1))
    found, sizes, read = oracle(path), [], os.read
    monkeypatch.setattr(os, "read", lambda *given: sizes.append(given[1]) or read(*given))
    append(path, line(2, 2))

    assert (found.refresh(), found.applied) == (1, 2)
    assert 0 < sum(sizes) < 1_000_000


@pytest.mark.parametrize("count", [1, 3, 5], ids=["shorter", "as long", "longer"])
def test_an_emptied_file_is_read_from_its_beginning(path: Path, count: int) -> None:
    """Also when it has grown again before the relay looks."""
    path.write_text("".join(line(n, n) for n in (1, 2, 3)))
    found = oracle(path)
    path.write_text("".join(line(n, n) for n in range(4, 4 + count)))

    assert (found.refresh(), found.refused) == (count, 0)


def test_a_writer_keeps_its_offset_in_an_emptied_file(path: Path) -> None:
    with path.open("w") as writer:
        print("#" * 200_000, line(1, 1), sep="\n", file=writer, flush=True)
        found = oracle(path)
        os.truncate(path, 0)
        print(line(2, 2), file=writer, flush=True)

    assert (found.refresh(), found.refused) == (1, 0)


def test_a_renamed_file_is_read_to_its_end(path: Path) -> None:
    found = oracle(path)
    append(path, line(1, 1))
    path.rename(path.with_suffix(".1"))
    path.write_text(line(2, 2))

    assert (found.refresh(), found.refused) == (2, 0)


def test_a_renamed_file_is_followed_until_its_writer_reopens(path: Path) -> None:
    found = oracle(path)
    old = path.rename(path.with_suffix(".1"))
    path.touch()
    found.refresh()
    append(old, line(1, 1))
    assert found.refresh() == 1
    append(old, line(2, 2))
    append(path, line(3, 3))

    assert (found.refresh(), warnings(found)) == (2, "")


@pytest.mark.parametrize("rotated_twice", [False, True])
def test_a_statement_that_was_never_seen_is_a_warning(path: Path, rotated_twice: bool) -> None:
    append(path, line(1, 1))
    found = oracle(path)
    if rotated_twice:
        path.rename(path.with_suffix(".1"))
    path.write_text(line(2, 2))
    if rotated_twice:
        path.rename(path.with_suffix(".2"))
    path.write_text(line(3, 3))

    assert found.refresh() == 1
    assert "begin at number 3 in" in warnings(found)
    assert "read before was number 1" in warnings(found)


def test_a_signer_may_skip_numbers_within_a_file(path: Path) -> None:
    path.write_text(line(10, 1) + line(20, 2))
    found = oracle(path)
    path.write_text(line(20, 2) + line(30, 3))

    assert (found.refresh(), warnings(found)) == (1, "")


def test_a_line_that_stays_cut_is_a_warning_and_is_refused_with_its_file(path: Path) -> None:
    now = [0.0]
    append(path, line(1, 1)[:-20])
    found = FinalityFile(path, "devnet", [SIGNER.public_field], clock=lambda: now[0])
    assert warnings(found) == ""
    now[0] = CUT_LINE_S
    found.refresh()
    assert "finality.hex:2 is cut short" in warnings(found)
    path.rename(path.with_suffix(".1"))
    path.write_text(line(2, 2))

    assert (found.refresh(), found.refused) == (1, 1)
    assert "is cut short" not in warnings(found)


def test_a_line_without_an_end_counts_once(path: Path) -> None:
    append(path, line(1, 1).strip())
    found = oracle(path)
    append(path, "\n" + line(2, 2))

    assert (found.refresh(), found.applied, found.refused) == (1, 2, 0)


def test_a_reused_number_is_no_repeat(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Health shows it for a while, also if the first statement of that number is forgotten."""
    monkeypatch.setattr(finality, "APPLIED_MAX", 1)
    now = [0.0]
    path.write_text(line(1, 1) + line(2, 2))
    found = FinalityFile(path, "devnet", [SIGNER.public_field], clock=lambda: now[0])
    rows = (FinalityRow(NS, 3, HASH, FinalityState.FINALIZED),)
    again = FinalityStatement(network="devnet", number=1, issued_ms=2, rows=rows)
    path.write_text("\n" + line(1, 1) + again.signed_by(SIGNER).encode().hex() + "\n")

    assert (found.refresh(), found.refused) == (0, 1)
    assert "finality.hex:3: number 1 is not greater than 2" in warnings(found)
    now[0] = REFUSAL_SHOWN_S
    assert warnings(found) == ""


class Validated:
    """A store with three messages in one lane, and a validator that appends to the file."""

    def __init__(self, path: Path, store: RelayStore) -> None:
        self.path, self.store, self.number = path, store, 0
        self.now = time.time_ns() // 1_000_000
        self.lane = lane(NS, STRANGER.public_field)
        fields = {"blob_commitment": sha3_commitment(b""), "blob_len": 0, "policy_hash": bytes(32)}
        self.headers = [
            STRANGER.sign_header(
                MsgHeader(namespace_id=self.lane, seq=seq, timestamp=self.now, **fields)
            )
            for seq in (1, 2, 3)
        ]
        store.put_many(
            [
                IncomingMessage(header=each, blob=b"", parent=NS, received_at=self.now)
                for each in self.headers
            ],
            self.now,
        )

    def row(self, seq: int, state: FinalityState = FinalityState.FINALIZED) -> FinalityRow:
        return FinalityRow(self.lane, seq, self.headers[seq - 1].header_hash, state)

    def sign(self, *rows: FinalityRow) -> None:
        self.number += 1
        ordered = tuple(sorted(rows, key=FinalityRow.encode))
        made = FinalityStatement(network="devnet", number=self.number, issued_ms=1, rows=ordered)
        append(self.path, made.signed_by(SIGNER).encode().hex() + "\n")

    def start(self, **more: int) -> FinalityFile:
        found = FinalityFile(self.path, "devnet", [SIGNER.public_field], store=self.store, **more)
        return self.look(found)

    def look(self, found: FinalityFile) -> FinalityFile:
        found.refresh()
        found.hand_over(self.store.apply_finality)
        return found

    def states(self) -> list[int]:
        page = self.store.query(NamespaceQuery(namespace_id=self.lane), self.now)
        return [each.finality for each in page.messages]


@pytest.fixture
def validated(path: Path, tmp_path: Path) -> Iterator[Validated]:
    now = time.time_ns() // 1_000_000
    with RelayStore.open(tmp_path / "store", RelayStoreConfig.small(), now_ms=now) as store:
        yield Validated(path, store)


def test_more_rows_than_may_wait_all_reach_the_store(
    validated: Validated, caplog: pytest.LogCaptureFixture
) -> None:
    """Only rows without a message are dropped, and the log counts those."""
    validated.sign(validated.row(1), validated.row(2))
    absent = FinalityRow(NamespaceId(bytes(20)), 1, HASH, FinalityState.FINALIZED)
    validated.sign(*(absent._replace(seq=seq) for seq in range(1, 4097)))
    validated.sign(validated.row(3))
    validated.start(waiting_max=1)

    assert validated.states() == [3, 3, 3]
    assert "finality was dropped" in caplog.text


def test_a_statement_takes_back_what_an_earlier_file_finalized(validated: Validated) -> None:
    validated.sign(validated.row(1), validated.row(2))
    validated.start()
    validated.path.write_text("")
    validated.sign(validated.row(3, FinalityState.PRECONFIRMED))
    restarted = validated.start()
    assert validated.store.head(validated.lane).finalized_seq == 2
    validated.sign(validated.row(2, FinalityState.REORGED))
    validated.look(restarted)

    assert validated.states() == [3, 5, 2]
    assert validated.store.head(validated.lane).finalized_seq == 1


def test_a_rotation_while_the_relay_is_stopped_is_a_warning(validated: Validated) -> None:
    validated.sign(validated.row(1))
    validated.start()
    validated.sign(validated.row(2))
    old = validated.path.rename(validated.path.with_suffix(".1"))
    validated.sign(validated.row(3))
    assert "may have been missed" in warnings(validated.start())

    validated.path.write_text(old.read_text() + validated.path.read_text())
    assert warnings(validated.start()) == ""
    assert validated.states() == [3, 3, 3]


@pytest.mark.parametrize(("seq", "state"), [(1, "FINALIZED"), (3, "REORGED")])
def test_a_new_file_keeps_the_head_of_an_earlier_one(
    validated: Validated, seq: int, state: str
) -> None:
    validated.sign(validated.row(2), validated.row(3, FinalityState.PRECONFIRMED))
    validated.start()
    validated.path.write_text("")
    validated.sign(validated.row(seq, FinalityState[state]))

    assert warnings(validated.start()) == ""
    assert validated.states()[seq - 1] == FinalityState[state]
    assert validated.store.head(validated.lane).finalized_seq == 2


def test_a_new_file_takes_back_a_message_that_the_relay_lacks(validated: Validated) -> None:
    wrong = validated.row(2)._replace(header_hash=HASH)
    validated.sign(wrong)
    validated.start()
    validated.path.write_text("")
    validated.sign(wrong._replace(state=FinalityState.REORGED), validated.row(2))

    assert warnings(validated.start()) == ""
    assert validated.states() == [0, 3, 0]


@pytest.mark.parametrize("kind", ["content_id", "message_id", "digest", "blob_commitment"])
def test_another_kind_of_id_is_a_warning_until_it_is_corrected(
    validated: Validated, kind: str, caplog: pytest.LogCaptureFixture
) -> None:
    right = validated.row(2)
    wrong = right._replace(header_hash=getattr(validated.headers[1], kind))
    validated.sign(wrong)
    found = validated.look(validated.start())
    assert f"names the {kind.replace('_', ' ')}, not the header hash" in warnings(found)
    assert f"{wrong.header_hash.hex()}:reorged; sign " in warnings(found)
    assert f":2:{right.header_hash.hex()}:finalized" in warnings(found)
    assert caplog.text.count("matches no message") == 1

    validated.sign(wrong._replace(state=FinalityState.REORGED), right)
    assert warnings(validated.look(found)) == ""
    assert validated.states() == [0, 3, 0]


def test_a_topics_id_is_a_warning_and_a_message_to_come_is_none(validated: Validated) -> None:
    validated.sign(validated.row(1)._replace(seq=9))
    found = validated.start()
    assert warnings(found) == ""
    validated.sign(validated.row(1)._replace(namespace_id=NS))
    assert "names a topic's id, not that of a lane" in warnings(validated.look(found))


def test_what_was_said_reaches_the_store(path: Path) -> None:
    """Rows are handed over with the head, and again while their message has not come (21-58)."""
    path.write_text(line(1, 1) + line(2, 2))
    found = oracle(path)
    calls: list[tuple[list[int], dict[NamespaceId, int]]] = []

    def apply(rows: Sequence[FinalityRow], heads: Mapping[NamespaceId, int]) -> list[FinalityRow]:
        calls.append(([row.seq for row in rows], dict(heads)))
        return [row for row in rows if row.seq == 2 and len(calls) < 2]

    assert [found.hand_over(apply) for _ in range(3)] == [1, 0, 0]
    assert calls == [([1, 2], {NS: 2}), ([2], {NS: 2})]


def test_rows_that_wait_are_bounded(path: Path) -> None:
    """The ones said longest ago are given up."""
    path.write_text("".join(line(number, number) for number in range(1, 5)))
    found = FinalityFile(path, "devnet", [SIGNER.public_field], waiting_max=3)

    assert found.hand_over(lambda rows, _: list(rows)) == 3
    assert found.hand_over(lambda rows, _: [row for row in rows if row.seq < 2]) == 0


def test_a_store_that_fails_is_told_again(path: Path) -> None:
    """Nothing that was said is lost with a write that failed."""
    path.write_text(line(1, 1))
    found = oracle(path)

    def fail(rows: Sequence[FinalityRow], heads: Mapping[NamespaceId, int]) -> list[FinalityRow]:
        raise StoreError(f"{len(rows)} {len(heads)}", where="store", code="store.io")

    with pytest.raises(StoreError, match="1 1"):
        found.hand_over(fail)
    assert found.hand_over(lambda rows, _: list(rows)) == 1


def test_guards_take_finality_into_the_store(path: Path, tmp_path: Path) -> None:
    """At the start and at every later look the store learns what the file says (21-58, J9)."""
    text = f"""
[node]
data_dir = "data"
network = "devnet"
[finality]
file = "{path.name}"
signers = ["{SIGNER.public_field.hex()}"]
"""
    config = parse_config(text, source="relay.toml", base=tmp_path)
    key = SigningKey.from_seed(SignatureScheme.ED25519, bytes(32))
    header = key.sign_header(
        MsgHeader(
            namespace_id=NS, seq=1, timestamp=NOW, blob_commitment=sha3_commitment(b""),
            blob_len=0, policy_hash=bytes(32),
        )
    )  # fmt: skip
    message = IncomingMessage(header=header, blob=b"", parent=NS, received_at=NOW)
    with RelayStore.open(tmp_path / "store", RelayStoreConfig.small(), now_ms=NOW) as store:
        store.put_many([message], NOW)
        path.write_text(line(1, 1))
        guards = make_guards(config, store, None, None)
        assert store.head(NS).finalized_seq == 1
        with path.open("a") as file:
            file.write(line(2, 2))
        guards.learn_finality()
        assert store.head(NS).finalized_seq == 2
