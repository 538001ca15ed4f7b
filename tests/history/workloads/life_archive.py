"""`life`, with a standing ingest of its pattern that the relays wait for; needs Java too."""

from collections import Counter

from luxrelay.archive.tables.folder import committed_offsets, open_folder

from ..clients import program
from ..events import Finding, with_faults
from ..relays import wait_for
from ..workload import Run
from .archive import COMMAND_S, archived
from .life import PATTERN, Life


class LifeArchive(Life):
    """The clock does not wait for the archive, so only the hand-off keeps what it has not read."""

    expiry_s = COMMAND_S
    look_s = 0.5
    """Reading the relays' metrics more often would take a third of a core from Spark."""

    def __init__(self, run: Run) -> None:
        super().__init__(run)
        self.out = run.folder / "archive"
        for relay in run.cluster.relays:
            relay.set("sync", allow_handoff=True)

    def start(self) -> None:
        words = [word for each in self.run.cluster.relays for word in ("--relay", each.sync)]
        # A wiped relay may take with it a planned message that nobody had acknowledged.
        words += ["--out", str(self.out), "--pattern", PATTERN, "--handoff", "--allow-loss"]
        # A hand-off frees `LANES_MAX` lanes at most, so there are over a hundred, and the derived
        # tables would take half of each one's time. Two batches fit between two hand-offs.
        timing = {"derive_s": 4, "derived_one_in": 10}
        self.run.add_client("archiver", program("archiver"), 0, words=words, **timing)
        super().start()

    def before_jump(self) -> None:
        def is_handed_off() -> bool:
            return all(x.metrics().get("luxrelay_store_handoffs") for x in self.run.cluster.relays)

        if self.round == 1:
            wait_for(is_handed_off, "the archive's first report", COMMAND_S, self.look_s)

    def rows_of_clients(self) -> dict[str, int]:
        offsets = committed_offsets(open_folder(self.out).checkpoint)
        return super().rows_of_clients() | {"Spark's offset": len(offsets)}

    def findings(self) -> list[Finding]:
        counts, found = (
            Counter(word for word, _ in archived(self.out).elements()),
            super().findings(),
        )
        if wrong := [each for each in self.acknowledged() if counts[each["word"]] != 1]:
            word = wrong[0]["word"]
            what = f"{len(wrong)} are not, such as {word}, which it has {counts[word]} times"
            story = with_faults(wrong[:1], self.run.history())
            found = [*found, Finding("an acknowledged message is archived once", what, story)]
        return found


WORKLOAD = LifeArchive
