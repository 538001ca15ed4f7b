"""Only the current query of a living service writes batches."""

import shutil
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from luxrelay.archive.tables.folder import ArchiveFolder, _claiming, open_folder, writing
from luxrelay.archive.tables.ticket import Ticket, take_over
from luxrelay.errors import ArchiveError


@pytest.fixture
def service(tmp_path: Path) -> Iterator[ExitStack]:
    """The claim of a service, which ends when this is closed."""
    with ExitStack() as stack:
        stack.enter_context(_claiming(tmp_path, "relays"))
        yield stack


def issued(root: Path, run_id: str) -> Ticket:
    """Return the ticket of a new query."""
    with writing(root) as folder:
        ticket = Ticket.issue(folder, "relays")
        ticket.assign(run_id)
    return ticket


def admitted(ticket: Ticket) -> ArchiveFolder:
    """Begin a batch."""
    with writing(ticket.root) as folder:
        return ticket.admit(folder)


@pytest.mark.usefixtures("service")
def test_batches_carry_the_current_run_until_the_stop(tmp_path: Path) -> None:
    """The query keeps its ticket from run to run."""
    ticket = issued(tmp_path, "first")
    assert admitted(ticket).run_id == "first"
    ticket.assign("second")
    assert admitted(ticket).run_id == "second"

    ticket.revoke()

    with pytest.raises(ArchiveError, match="stopped"):
        admitted(ticket)


@pytest.mark.usefixtures("service")
def test_a_query_that_was_replaced_is_not_admitted(tmp_path: Path) -> None:
    """Nor does its end stop the new one."""
    old, new = issued(tmp_path, "old"), issued(tmp_path, "new")

    with pytest.raises(ArchiveError, match="replaced"):
        admitted(old)
    old.revoke()

    assert admitted(new).run_id == "new"


def test_a_single_run_and_a_query_never_share_a_checkpoint(
    tmp_path: Path, service: ExitStack
) -> None:
    """The run is refused while the service lives, and the query after that."""
    ticket, folder = issued(tmp_path, "run"), open_folder(tmp_path)
    take_over(folder, "segments")
    with pytest.raises(ArchiveError, match="another process"):
        take_over(folder, "relays")

    service.close()

    take_over(folder, "relays")
    with pytest.raises(ArchiveError, match="stopped"):
        admitted(ticket)


@pytest.mark.usefixtures("service")
def test_a_query_whose_checkpoint_is_gone_is_not_admitted(tmp_path: Path) -> None:
    """Its batch numbers would count as those of the next checkpoint."""
    ticket = issued(tmp_path, "run")
    shutil.rmtree(tmp_path / "checkpoints")

    with pytest.raises(ArchiveError, match="checkpoint was removed"):
        admitted(ticket)
