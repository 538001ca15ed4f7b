"""`scaling` with an ordered group, whose jobs all succeed."""

from collections.abc import Iterator, Sequence

from ..events import Event, Finding, of_kind
from .scaling import Scaling


class ScalingOrdered(Scaling):
    def rules(self) -> dict[str, object]:
        return super().rules() | {"group": "ordered", "ordered": True, "reliable": True}

    def verdicts(self, history: Sequence[Event]) -> Iterator[Finding]:
        yield from super().verdicts(history)
        yield from self._out_of_order()
        gaps, started = of_kind(history, "lost", "skipped"), set()
        for job in of_kind(history, "started"):
            told = (x for x in gaps if x.at < job.at and x["lane"] == job["lane"])
            is_told = any(x["first"] <= job["seq"] <= x["last"] for x in told)
            if job["late"] and job["id"] not in started and not is_told:
                promise = "an ordered group reports a gap before it leaves a job for later"
                yield Finding(promise, f"{job['word']} came late", self._story(job["word"]))
                return
            started.add(job["id"])

    def summary(self) -> str:
        late = sum(each["late"] for each in of_kind(self.history, "started"))
        return f"{super().summary()}, {late:,} late"


WORKLOAD = ScalingOrdered
