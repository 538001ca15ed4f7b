"""A standing ingest that reads the topic of the workload ``messages``; needs Java."""

import hashlib
import json
import subprocess
import sys
from collections import Counter
from pathlib import Path

from luxrelay.archive import ArchiveReader
from luxrelay.errors import ArchiveError

from ..clients import program
from ..events import Finding, of_kind, with_faults
from ..relays import StuckError, wait_for
from ..stored import stored_at
from ..workload import Workload
from .messages import TOPIC

COMMAND_S = 900


def archived(out: Path) -> Counter[tuple[str, str]]:
    """Return how often an archive has each word and hash."""
    try:
        payloads = ArchiveReader(out).rows(["blob"])["blob"].drop_null().to_pylist()
    except ArchiveError:  # it has no tables yet
        return Counter()
    return Counter(
        (each.partition(b" ")[0].decode(), hashlib.sha256(each).hexdigest()[:16])
        for each in payloads
    )


def archive_command(*words: str, codes: tuple[int, ...] = (0,)) -> str:
    """Return the JSON that a subcommand of ``luxrelay archive`` prints."""
    command = [sys.executable, "-m", "luxrelay", "archive", *words, "--json"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=COMMAND_S, check=False)
    if done.returncode not in codes or not done.stdout:
        raise StuckError(f"archive {words[0]} has failed: {done.stderr[-600:]}")
    return done.stdout


class Archive(Workload):
    """Its patience is short, so that lanes go on and their holes have to be fetched again."""

    def start(self) -> None:
        self.out = self.run.folder / "archive"
        relays = [word for each in self.run.cluster.relays for word in ("--relay", each.sync)]
        self.place = ["--out", str(self.out), *relays]
        # A wiped relay may take with it a planned message that nobody had acknowledged.
        self.words = [*self.place, "--hole-patience-ms", "1000", "--allow-loss"]
        self.service = self.run.add_client("archiver", program("archiver"), 0, words=self.words)
        wait_for(lambda: archived(self.out), "the archive's first batch", COMMAND_S)

    def stop(self) -> None:
        if not self.service.runs:
            raise StuckError("the archive has stopped by itself")
        self.service.ask_to_stop()
        wait_for(lambda: not self.service.runs, "the archive's end", COMMAND_S)
        self.unnamed = self._unnamed()  # before another run has made anything good

    def findings(self) -> list[Finding]:
        archive_command("ingest", *self.words)
        counts = archived(self.out)
        wrong = [word for word in self._acknowledged() if counts[word] != 1]
        return [
            *self._finding("the audit names what the archive lacks", self.unnamed),
            *self._finding("an acknowledged message is archived once, with its payload", wrong),
        ]

    def summary(self) -> str:
        reader = ArchiveReader(self.out)
        tables = ("messages", "contention", "gaps")
        counts = (reader.sql(f"SELECT count(*) FROM {each}")[0][0].as_py() for each in tables)  # noqa: S608
        return ", ".join(f"{count:,} in {name}" for name, count in zip(tables, counts, strict=True))

    def _acknowledged(self) -> set[tuple[str, str]]:
        names = {each.name for each in self.run.workloads["messages"].publishers}
        events = of_kind(self.run.history(), "acknowledged")
        return {(each["word"], each["hash"]) for each in events if each.who in names}

    def _unnamed(self) -> list[tuple[str, str]]:
        """Return the messages that a relay has, the archive lacks, and the audit does not name."""
        stores = [stored_at(each, TOPIC).values() for each in self.run.cluster.relays]
        audit = json.loads(archive_command("audit", *self.place, codes=(0, 1, 3, 5)))
        named = [(x["namespaceId"][2:], x["first"], x["last"]) for x in audit["gaps"]]
        named += [(x["namespaceId"][2:], x["archived"] + 1, x["head"]) for x in audit["behind"]]
        lacking = self._acknowledged() - archived(self.out).keys()
        return [
            (each.word, each.hash)
            for store in stores
            for each in store
            if (each.word, each.hash) in lacking
            and not any(each.lane == lane and a <= each.seq <= b for lane, a, b in named)
        ]

    def _finding(self, promise: str, messages: list[tuple[str, str]]) -> list[Finding]:
        if not messages:
            return []
        word, history = min(messages)[0], self.run.history()
        story = [x for x in of_kind(history, "sent", "acknowledged") if x["word"] == word]
        what = f"{len(set(messages))} are not, such as {word}"
        return [Finding(promise, what, with_faults(story, history))]


WORKLOAD = Archive
