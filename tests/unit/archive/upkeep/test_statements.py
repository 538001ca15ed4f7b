"""Reading signed statements; how they meet the tables is in tests/integration."""

from pathlib import Path

import pytest

from luxrelay.archive.upkeep.statements import Statements, read_statements
from luxrelay.bus import NamespaceId, SignatureScheme, SigningKey
from luxrelay.bus.finality import FinalityRow, FinalityState, FinalityStatement
from luxrelay.errors import ArchiveArgumentError

KEY = SigningKey.from_seed(SignatureScheme.ED25519, b"\x31" * 32)
OTHER = SigningKey.from_seed(SignatureScheme.ED25519, b"\x32" * 32)
A = NamespaceId(b"\x0a" * 20)


def _line(number: int, seq: int, state: FinalityState, key: SigningKey = KEY) -> str:
    rows = (FinalityRow(A, seq, b"h" * 32, state),)
    said = FinalityStatement(network="main", number=number, issued_ms=1, rows=rows)
    return said.signed_by(key).encode().hex()


@pytest.fixture
def statements(tmp_path: Path) -> Statements:
    """A file that is not there yet."""
    return Statements(path=tmp_path / "said", network="main", signers=(KEY.public_field,))


def test_the_last_word_on_a_message_counts(statements: Statements) -> None:
    """Comments and empty lines are skipped, 0x is allowed (J9)."""
    lines = [
        "# finality of main",
        _line(1, 1, FinalityState.PRECONFIRMED),
        "",
        "0x" + _line(2, 1, FinalityState.FINALIZED),
        _line(3, 2, FinalityState.REJECTED),
    ]
    statements.path.write_text("\n".join(lines) + "\n")

    _, said, applied, refused = read_statements(statements)

    assert said == {
        (A, 1, b"h" * 32): FinalityState.FINALIZED,
        (A, 2, b"h" * 32): FinalityState.REJECTED,
    }
    assert (applied, refused) == (3, 0)


def test_what_does_not_check_changes_nothing(statements: Statements) -> None:
    """A stranger's statement, an old number, a forbidden step and rubbish are counted."""
    lines = [
        _line(5, 1, FinalityState.FINALIZED),
        _line(6, 1, FinalityState.REORGED, OTHER),
        _line(5, 2, FinalityState.FINALIZED),
        _line(7, 1, FinalityState.REJECTED),
        "rubbish",
        _line(8, 3, FinalityState.FINALIZED)[:-2],
    ]
    statements.path.write_text("\n".join(lines) + "\n")

    _, said, applied, refused = read_statements(statements)

    assert said == {(A, 1, b"h" * 32): FinalityState.FINALIZED}
    assert (applied, refused) == (1, 5)


def test_a_line_that_is_being_written_waits(statements: Statements) -> None:
    """It is neither read nor refused, until it is a whole statement."""
    statements.path.write_text(_line(1, 1, FinalityState.FINALIZED)[:-2])
    warnings: list[str] = []
    assert read_statements(statements, warn=warnings.append)[1:] == ({}, 0, 0)
    assert "said:1 is cut short" in warnings.pop()

    statements.path.write_text(_line(1, 1, FinalityState.FINALIZED))
    assert read_statements(statements, warn=warnings.append)[2:] == (1, 0)
    assert not warnings


def test_a_sequence_beyond_the_tables_is_passed_over(statements: Statements) -> None:
    """Tables hold 63 bits; no archived message can be meant."""
    statements.path.write_text(_line(1, 2**63, FinalityState.FINALIZED) + "\n")

    assert read_statements(statements)[1:] == ({}, 1, 0)


def test_a_file_that_cannot_be_read_is_named(statements: Statements) -> None:
    """Absent, or not text."""
    with pytest.raises(ArchiveArgumentError, match="cannot be read"):
        read_statements(statements)
    statements.path.write_text("# no byte order mark\n", encoding="utf-16-le")
    with pytest.raises(ArchiveArgumentError, match="save it as UTF-8") as caught:
        read_statements(statements)

    assert str(statements.path) in str(caught.value)


def test_a_file_of_any_size_is_read(statements: Statements) -> None:
    comments = ("#" * 65_535 + "\n") * 1_100
    statements.path.write_text(comments + _line(1, 1, FinalityState.FINALIZED) + "\n")

    assert read_statements(statements)[2:] == (1, 0)


def test_a_statement_takes_back_what_an_earlier_file_finalized(statements: Statements) -> None:
    statements.path.write_text(_line(9, 1, FinalityState.REORGED) + "\n")

    assert read_statements(statements, lambda _: FinalityState.REJECTED)[1:] == ({}, 0, 1)
    for state in (FinalityState.FINALIZED, FinalityState.PENDING):  # PENDING: it is not archived
        found = read_statements(statements, lambda _, state=state: state)
        assert found[1:] == ({(A, 1, b"h" * 32): FinalityState.REORGED}, 1, 0)


def test_a_first_statement_has_nothing_to_take_back(statements: Statements) -> None:
    statements.path.write_text(_line(1, 1, FinalityState.REORGED) + "\n")

    assert read_statements(statements, lambda _: FinalityState.PENDING)[1:] == ({}, 0, 1)
