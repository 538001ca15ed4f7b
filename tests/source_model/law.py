"""The law of the Spark source, checked against what the relays have acknowledged and deleted.

A message is *due* if a listed honest relay has acknowledged it, the options select it, and it lies
after the start that the checkpoint began with. What was deleted before its topic's first
micro-batch is not due, and an added relay counts only for what is still within the retention.

1. Conservation. Once faults end, the committed batches have each due message once, or a reported
   loss covers it: `lost` counts it, it lies in `missed`, or `disputed_losses` names its relay.
2. Loudness. A strict stream fails before it commits past a loss that no relay contradicts. A relay
   that lacked a message no longer does so once the stream has seen it arrive there. A contradicted
   loss only shows, as does one in an unnamed topic that some relay cannot confirm: a liar or a
   sender that skips a number could otherwise stop the query.
3. No false alarm. A query fails only for a fault of an honest relay, or for a message that one of
   them had and none has any more; so no liar or sender can stop it. `lost` counts nothing else
   than unread sequences. A healthy history reports nothing, and `missing` returns to 0.
   Numbers that nobody has sent leave it healthy if the running stream has seen their sender begin
   above them, or has heads=latest.
4. Size. While all relays answer honestly, an offset has only lanes that are stored, or within their
   own topic's retention and margin. Two things must outlast that, each counted from the lane's
   newest message. A missing message may come to any listed relay, so in its topic a relay that
   cannot state the topic's retention counts with its longest. What only a removed relay had must
   not repeat, so that relay's retention counts, and the longest of a relay that was added.
5. Doubt. `missed` says that the stream cannot know, so a healthy history may have it only if:
   - rows of a lax batch were gone before a planning saw them at a relay, since Spark gives a task
     no way to report; or
   - a relay was away when the query or topic began, or was added later, and a message from before
     had lost its payload or was evicted, which no relay dates, or was erased within a minute of
     that start, which the clocks cannot order.

The exceptions; a run counts how often most apply.

The information is destroyed:

- A wiped store's unseen messages leave no trace.
- A header that has expired unseen may fail a strict query, even if it never had a payload.
- Beside a relay that cannot say what it has forgotten, `missed` may be a false alarm, and so may
  `missing` for a lane that has returned.
- The count of a lane that has returned is an upper bound if no listed relay has its pause.
- An added relay's old message repeats, with a warning, if no other relay remembers its lane.

A relay or a checkpoint is of an older release, or a relay is basic:

- It dates no erasure and no pause, so `missed` and `lost` are as without that record.
- It names no lane's topic, so a lane that no relay knows stays for the longest retention.
- Beside a basic relay a loss fails nothing, and may stay `missing`. What a lax run's last batch
  lacks leaves no trace, since offsets without a time cannot name a file.

A relay lies:

- A read fails if the liar is slow or away while the honest relays have nothing to read.
- It may fail a strict query in a topic of which no honest relay lists a lane, or by withholding
  a planned message that only it had.
- It can raise `lost` and `missing`, lower a lane's count to 1, and keep a lane in the offset.
- A message that only it still has repeats, if it has hidden the lane and lied about its retention.
"""

import json
import traceback
from collections import Counter
from dataclasses import dataclass, field
from itertools import accumulate, pairwise, takewhile

from luxrelay.errors import LuxRelayError

from .world import START_MS, Violation, listed

ACKNOWLEDGED_MS = 30_000
"""A relay acknowledges a message only this soon after its date."""
_SLACK_MS = 60_000
"""By which the clocks may differ."""
_SKEW_MS = 4_000
"""By which those of the model's relays do."""
_MARGIN_MAX_MS = 3_600_000


def _stay_ms(ttl_ms):
    """Return for how long an offset may have a lane after its newest message."""
    return ttl_ms + min(ttl_ms // 2, _MARGIN_MAX_MS) + 2 * _SLACK_MS


@dataclass
class Record:
    """What the law knows of a message."""

    had: set = field(default_factory=set)
    """The honest relays that have had it whole."""
    had_header: set = field(default_factory=set)
    is_passed: bool = False
    """The query has had no lag while a relay showed the header, so it knows of the payload."""
    acknowledged: set = field(default_factory=set)
    due_from: set = field(default_factory=set)
    """Those of them that make it due."""
    concerns_query: bool = False
    """The query could have read it, or seen that it lacks it."""
    is_unused: bool = False
    """The running query has seen that its sender has begun above it."""
    erased: int = 0
    """When."""
    delivered: int = 0
    gone_ms: int = 0
    """When it was first found unread, and at no listed honest relay."""
    cause: str = ""
    """Why that was so, for the story."""
    is_contradicted: bool = False
    """A listed relay that carries its topic never had it, or lacked it when it was `missing`."""
    accepted: bool = False
    """Since then the query has failed for a loss, or has run with failOnDataLoss=false."""
    disputed: bool = False
    """Since then the status has called one of its relays disputed."""


class Law:
    def __init__(self, world):
        self._world = world
        self.records = {}
        self.by_id = {}
        self.job = None
        """The options of the current run."""
        self._first_job = None
        self._saved_job = None
        """The options with which the checkpoint's newest offset was planned."""
        self._counted = set()
        """The pairs of a relay and a topic that a committed batch was planned with."""
        self._ever_listed, self._selected_until = set(), {}
        self._ever_unlisted = set()
        self._latest_ms = None
        """With startingOffsets=latest, when the first batch was logged."""
        self._missed, self.lost = [], 0
        self.was_impaired = False
        """A listed honest relay has had a fault during the current step."""
        self._wiped_ms, self._is_in_batch = 0, False
        self.old_checkpoint, self.last_lie_ms = "", 0
        self._planned_ms, self._dropped_by_tasks = 0, []
        self._unchecked, self._may_miss = [], set()
        self._undated = set()
        """Why the relays cannot show that a message was gone when its topic was selected."""
        self._missing = set()
        """The lanes of which a committed offset has expected a message."""
        self._waiting = set()
        """The unread messages that all listed relays had when the last planning began."""
        self._size = None
        """A violation that waits until the end, so that it does not hide a worse one."""
        self.seen = Counter()
        """What has happened, so that a test can tell that the histories are not trivial."""

    def _excuses(self, exceptions):
        """Return whether one of some exceptions applies, and count the first that does."""
        if name := next((name for name, applies in exceptions.items() if applies), None):
            self.seen[f"excused: {name}"] += 1
        return name is not None

    # What happens.

    def signed(self, message):
        concerns = message.topic in self._selected_until and self._is_after_start(message)
        self.records[message] = Record(concerns_query=concerns)
        self.by_id |= dict.fromkeys([message.content_id, *message.records], message)

    def stored(self, message, relay, *, bare):
        record = self.records[message]
        record.had_header.add(relay)
        if bare or relay.setting.lying:
            return
        record.had.add(relay)
        if relay.now_ms - message.header.timestamp <= ACKNOWLEDGED_MS:
            record.acknowledged.add(relay)
            if (relay, message.topic) in self._counted and self._is_due_by_start(message):
                record.due_from.add(relay)

    def wiped(self, relay):
        self._wiped_ms = self._world.now_ms
        for record in self.records.values():
            record.acknowledged.discard(relay)
            record.due_from.discard(relay)

    def starts(self, job, *, is_new):
        """Note a run; ``is_new`` if it has no checkpoint, so that its starting options count."""
        if is_new and job != self._first_job:
            self._selected_until = {}
        for record in (x for x in self._dropped_by_tasks if x.due_from):
            if self._excuses({"the last lax batch beside a basic relay": self._has_no_horizon()}):
                record.due_from.clear()
        self.job, self._first_job = job, job if is_new else self._first_job
        self._ever_listed.update(job.relays)
        self._ever_unlisted.update(x for x in self._world.relays if x not in job.relays)
        self._counted &= self._pairs(job)
        for message, record in self.records.items():
            record.due_from = {x for x in record.due_from if (x, message.topic) in self._counted}
            if message.topic in job.topics and message.topic not in self._selected_until:
                is_there = any(relay.may_serve(message) for relay in self._world.relays)
                is_given = message.lane in job.starting_seqs  # its expired start is asked for
                record.concerns_query = self._is_after_start(message) and (
                    is_there or is_given or not record.had
                )
                has_header = any(x.store.has(message.content_id) for x in job.relays)
                if not is_there:
                    self._undated.update(self._why_undated(message, record, has_header=has_header))
        self._selected_until |= dict.fromkeys(self._selected_until.keys() | job.topics)

    def _why_undated(self, message, record, *, has_header):
        if not record.erased:
            age_ms = self._world.now_ms - message.header.timestamp
            if has_header:
                yield "a payload deleted before the start"
            if any(
                x.setting.quota_bytes and age_ms < x.ttl_ms_of(message.topic) for x in record.had
            ):
                yield "an eviction before the start"
        elif self._has_older_part() or self._has_liar():
            yield "an erasure that a relay does not date"
        elif self._world.now_ms - record.erased <= _SLACK_MS + _SKEW_MS:
            yield "an erasure within a minute of the start"

    def will_plan(self):
        unread = (x for x, record in self.records.items() if not record.delivered)
        self._waiting = {x for x in unread if self._is_at_all_relays(x)}

    def _is_at_all_relays(self, message):
        return len(self.holders(message, self.job)) == len(self.job.relays)

    def has_planned_again(self, away):
        """Note which rows of lax batches a planning can have seen, without the relays ``away``."""
        unchecked = []
        for message in self._unchecked:
            holders = self.holders(message, self.job)
            if not holders or message.topic not in self.job.topics:
                self._may_miss.add("rows of a lax batch went before the next planning")
            elif all(x.address in away for x in holders):
                unchecked.append(message)
        self._dropped_by_tasks, self._unchecked = [], unchecked

    def planned(self):
        if self.job.is_denied:
            raise Violation("silent loss", "it goes on without a topic that its only relay denies")
        self._is_in_batch, self._planned_ms = True, self._world.now_ms
        has_new_relay = self._saved_job and not {*self.job.relays} <= {*self._saved_job.relays}
        if self.was_impaired or has_new_relay:
            self._may_miss.update(self._undated)
        self._saved_job = self.job
        if self._first_job.starts_latest and self._latest_ms is None:
            self._latest_ms = self._world.now_ms

    def committed(self, job, rows, status):
        """Check a micro-batch that was planned with the options ``job``."""
        messages = [*self._messages_of(rows)]
        self._note_late(job, messages)
        for message in messages:
            record = self.records[message]
            record.delivered += 1
            if record.delivered > 1 and not self._excuses(
                {"a repeat of a forgotten lane": self._is_forgotten(message, job)}
            ):
                raise Violation("repeat", f"{message} is delivered again")
            is_early = message.header.timestamp < self._first_job.starting_ms
            if is_early or message.topic not in self._selected_until:
                raise Violation("foreign row", f"no options have selected {message}")
        self._unchecked += () if self.job.strict else messages
        self.seen["rows"] += len(rows)
        self._count(self._pairs(job) & self._pairs(self.job))
        if status.lost < self.lost:
            raise Violation("silent loss", f"lost has fallen from {self.lost} to {status.lost}")
        self.lost = status.lost
        if (missed := getattr(status, "missed", None)) and missed not in self._missed:
            self._missed.append(missed)
        self.gone()
        disputed = set(getattr(status, "disputed_losses", ()))
        for message, record in self.records.items():
            if not record.delivered and (status.missing or record.gone_ms):
                relays = (x for x in self.job.relays if x not in record.had)
                record.is_contradicted |= any(relay.offers(message.topic) for relay in relays)
        for message, record in self.gone():
            record.is_contradicted |= self._is_unconfirmed(message)
            record.accepted |= not (job.strict and self.job.strict)
            record.disputed |= any(relay.address in disputed for relay in record.had)
        if not self.job.strict:
            since_plan = (x for _, x in self.gone() if x.gone_ms >= self._planned_ms)
            self._dropped_by_tasks = [x for x in since_plan if x.cause.endswith("planning")]
        self._is_in_batch = False

    def note_missing(self, offset, lanes):
        kinds = "owed:", "open:", "gone:"
        named = {key.split(":")[1] for key in offset if key.startswith(kinds)}
        for lane in lanes:
            is_unread = (not self.records[x].delivered for x in lane.messages)
            if lane.id.hex() in named and any(is_unread):
                self._missing.add(lane)

    def _note_late(self, job, messages):
        """Note that a batch which takes a part of a filled hole has seen the rest of it."""
        # A limit in rows also limits how many sequences the planning looks at.
        if "maxRowsPerTrigger" in job.more or job != self.job or self.was_impaired:
            return
        for message in self._waiting.intersection(messages):
            sent = message.lane.messages
            read = [i for i, x in enumerate(sent) if self.records[x].delivered]
            at = sent.index(message)
            if read and read[0] < at < read[-1] and len(sent) == message.lane.last_seq:
                for each in takewhile(self._waiting.__contains__, sent[at:]):
                    self.records[each].is_contradicted &= not self._is_at_all_relays(each)

    def _is_unconfirmed(self, message):
        """Return whether a deletion in a topic that is not named is only some relays' word."""
        is_known = all(message.lane.id in x.lanes_of(message.topic) for x in self.job.relays)
        return (
            self.job.selection[0] != "subscribe"
            and (self.was_impaired or not is_known)
            and (len(self.job.relays) > 1)
        )

    def has_no_lag(self, status):
        for message, record in self.records.items():
            relays = (x for x in record.had_header if (x, message.topic) in self._counted)
            record.is_passed |= any(x.shows(message) for x in relays)
        if not (status.away or self._has_older_part()):
            for lane in {message.lane for message in self.records}:
                for message in self._unused(lane):
                    self.records[message].is_unused = True

    def _unused(self, lane):
        """Return what lies below a lane's first message, if that is read, stored and overdue."""
        below = [*takewhile(lambda x: not self.records[x].had_header, lane.messages)]
        sent = lane.messages[len(below) :]
        is_seen = (
            sent
            and lane.topic in self.job.topics
            and self.records[sent[0]].delivered
            and self._world.now_ms - sent[-1].sent_ms > _SLACK_MS + ACKNOWLEDGED_MS
            and self._is_at_all_relays(sent[0])
        )
        return below if is_seen else []

    def failed(self, error):
        """Check that a run of the query has a reason to fail."""
        self.check_error(error)
        gone = [x for _, x in self.gone() if x.concerns_query]
        is_loss = error.code == "archive.data_loss"
        if is_loss and not self.job.strict:
            raise Violation("needless failure", "it fails for a loss with failOnDataLoss=false")
        if "the checkpoint is of other" in str(error) and self._is_other_source():
            self.seen["failures for other options"] += 1
        elif self.job.strict and (gone or (is_loss and self._may_be_loss())):
            self.seen["failures for a loss"] += 1
            for record in gone:
                record.accepted = True
        elif self.job.strict and (self.is_uncontradicted(error, self.job) or self._needs_liar()):
            self.seen["failures by a liar"] += 1
        elif is_loss:
            raise Violation("needless failure", "it fails for a loss, and nothing is gone unread")
        elif self._waits_for_liar(error):
            self.seen["failures by a liar"] += 1
        elif not self.was_impaired:
            raise Violation("needless failure", "it fails although every honest relay answers")

    def _is_other_source(self):
        """Return whether the options share no relay or no readable topic with the checkpoint's."""
        saved, job = self._saved_job, self.job
        if {*saved.relays}.isdisjoint(job.relays):
            return True
        shared = (x for x in self.records if x.topic in saved.topics & job.topics)
        holders = (relay for message in shared for relay in self.holders(message, job))
        return saved.selection != job.selection and (self.was_impaired or not any(holders))

    @staticmethod
    def is_denial(error, job):
        """Return whether an error names the denial of a topic by a job's only relay."""
        return job.is_denied and "PERMISSION_DENIED" in str(error)

    def check_refused_start(self, job):
        """Check that starting offsets which the source refuses are above what the relays have."""
        if not (job.strict and job.starting_seqs):
            raise Violation("needless failure", "it refuses a copied start, or one of a lax read")
        for lane, seq in job.starting_seqs.items():
            if any(
                x.store.head(lane.id).latest_seq >= seq + job.ahead
                for x in job.relays
                if x.offers(lane.topic) and not (x.is_impaired or x.lies)
            ):
                raise Violation("needless failure", f"it refuses to start after {lane}:{seq}")

    def check_failed_continuation(self, error, job):
        """Check that a batch read from the query's offset has a reason to fail."""
        is_gone = any(record.concerns_query for _, record in self.gone())
        may_have_lost = job.strict and (is_gone or self._may_be_loss())
        by_liar = self.is_uncontradicted(error, job) or self._waits_for_liar(error)
        is_outage = self.was_impaired and error.code != "archive.data_loss"
        if not (may_have_lost or by_liar or is_outage or self.is_denial(error, job)):
            raise Violation("needless failure", "nothing is gone since the offset")

    def is_lost_for_certain(self, message, job):
        """Return whether a message was deleted by all relays while the query was stopped."""
        record = self.records[message]
        is_new = not (record.gone_ms or record.is_contradicted or self._has_older_part())
        return is_new and not self.was_impaired and self.is_deleted_by_all(message, job)

    def _waits_for_liar(self, error):
        """Return whether the liar is slow or away, and the honest relays have only new rows."""
        since_ms = self._world.now_ms - ACKNOWLEDGED_MS
        unread = (x for x, y in self.records.items() if y.due_from and not y.delivered)
        honest = [relay for relay in self.job.relays if not relay.setting.lying]
        is_only_carrier = not any(x.lanes_of(topic) for x in honest for topic in self.job.topics)
        is_needed = is_only_carrier and "no relay that can be read serves" in str(error)
        return (
            len(honest) < len(self.job.relays)
            and (is_needed or "this one is too slow" in str(error))
            and not any(x.sent_ms < since_ms and self.holders(x, self.job) for x in unread)
        )

    @staticmethod
    def check_error(error):
        if not isinstance(error, LuxRelayError):
            raise Violation("crash", f"{error!r}\n{''.join(traceback.format_exception(error))}")

    # Who is owed what.

    def _pairs(self, job):
        honest = (relay for relay in job.relays if not relay.setting.lying)
        return {(relay, topic) for relay in honest for topic in job.topics if relay.offers(topic)}

    def _count(self, pairs):
        """Make due what the relays have now of the topics that have had their first batch."""
        new, known = pairs - self._counted, {topic for _, topic in self._counted}
        self._counted |= new
        for message, record in self.records.items() if new else ():
            for relay in record.acknowledged:
                topic, age_ms = message.topic, self._world.now_ms - message.header.timestamp
                if (
                    (relay, topic) in new
                    and (topic not in known or age_ms < self._ttls_ms(topic)[0])
                    and self._is_due_by_start(message)
                    and relay.holds(message)
                ):
                    record.due_from.add(relay)

    def _is_after_start(self, message):
        first = self._first_job
        is_above = message.header.seq > first.starting_seqs.get(message.lane, 0)
        return is_above and message.header.timestamp >= first.starting_ms

    def _is_due_by_start(self, message):
        first = self._first_job
        if first.starts_latest and message.topic in first.topics:
            return self._latest_ms is not None and message.sent_ms > self._latest_ms
        return self._is_after_start(message)

    def _is_forgotten(self, message, job):
        """Return whether only added relays have a message, and the others cannot name its lane."""
        holders = {*self.holders(message, job)}
        is_added = holders <= self._ever_unlisted
        is_old = self._world.now_ms - message.sent_ms > self._ttls_ms(message.topic)[0]
        is_unknown = self._has_older_part() or self._may_not_know()
        is_unknown |= self.records[message].had_header.isdisjoint({*job.relays} - holders)
        only_liar = self._has_liar() and not holders
        return is_added and is_old and (is_unknown or only_liar)

    def _ttls_ms(self, topic):
        return sorted(relay.ttl_ms_of(topic) for relay in self._ever_listed)

    def holders(self, message, job):
        """Return the listed honest relays from which a job can have a message now."""
        had = self.records[message].had
        return [x for x in job.relays if x in had and x.offers(message.topic) and x.holds(message)]

    def is_deleted_by_all(self, message, job):
        """Return whether all relays that answer a job still list the lane, without the message."""
        record, answering = self.records[message], [x for x in job.relays if not x.fault]
        return bool(answering and not (record.erased and job.passes_erasures)) and all(
            relay in record.had
            and not (relay.is_impaired or relay.store.has(message.content_id) or self._wiped_ms)
            and message.lane.id in relay.lanes_of(message.topic)
            and len(message.lane.messages) == message.lane.last_seq
            for relay in answering
        )

    def gone(self):
        """Return the unread messages that a listed honest relay had, and that none has now."""
        found = []
        for message, record in self.records.items():
            if record.delivered or self._passes_erasure(message):
                continue
            had = (x for x in record.had & self._ever_listed if x.offers(message.topic))
            if any(had) and not self.holders(message, self.job):
                if not record.gone_ms:
                    record.gone_ms, record.cause = self._world.now_ms, self._cause(message)
                found.append((message, record))
        return found

    def _cause(self, message):
        relays = [x for x in self.job.relays if x in self.records[message].had]
        age_ms, lane = self._world.now_ms - message.header.timestamp, message.lane.id
        causes = {
            "its relay was taken off the list": not relays,
            "erased": self.records[message].erased,
            "lane forgotten": not any(lane in x.lanes_of(message.topic) for x in relays),
            "expired and not yet deleted": age_ms > self._ttls_ms(message.topic)[0]
            and any(x.store.has(message.content_id) for x in relays),
            "payload deleted": any(x.store.has(message.content_id) for x in relays),
            "expired": age_ms > self._ttls_ms(message.topic)[0] - ACKNOWLEDGED_MS,
            "evicted or wiped": True,
        }
        cause = next(name for name, applies in causes.items() if applies)
        return cause + " after the planning" * self._is_in_batch

    def _described(self, messages):
        causes = {}
        for message in messages:
            causes.setdefault(self.records[message].cause, []).append(message)
        return "; ".join(f"{cause}: {listed(each)}" for cause, each in causes.items())

    def _passes_erasure(self, message):
        # A relay that has forgotten the lane cannot say any more why its messages went.
        age_ms = self._world.now_ms - message.header.timestamp
        is_erased = self.records[message].erased and self.job.passes_erasures
        return is_erased and age_ms < self._ttls_ms(message.topic)[0]

    @staticmethod
    def is_uncontradicted(error, job):
        """Return whether an error is about a topic of which only the liar lists anything."""
        honest = [relay for relay in job.relays if not relay.setting.lying]
        return len(honest) < len(job.relays) and any(
            repr(topic) in str(error) and not any(relay.lanes_of(topic) for relay in honest)
            for topic in job.topics
        )

    def _needs_liar(self):
        """Return whether a logged batch may have a message that only the liar can serve."""
        return self._is_in_batch and any(
            record.concerns_query
            and not (record.delivered or record.had & {*self.job.relays})
            and any(relay.setting.lying for relay in record.had_header & self._ever_listed)
            for record in self.records.values()
        )

    def _may_be_loss(self):
        return self._excuses({"a header that has gone unseen": self._looks_lost()})

    def _looks_lost(self):
        """Return whether a header has gone before the query could see that it had no payload."""
        return any(
            record.concerns_query
            and not (record.delivered or self._passes_erasure(message))
            and (record.erased or not record.is_passed)
            and any(not x.setting.lying for x in record.had_header & self._ever_listed)
            and not any(x.shows(message) for x in self.job.relays if not x.setting.lying)
            for message, record in self.records.items()
            if not record.had & self._ever_listed
        )

    def _may_not_know(self):
        """Return whether a relay may be unable to say which lanes it has forgotten."""
        return self._wiped_ms or any(x.setting.forgotten_max < 100 for x in self._ever_listed)

    def _has_older_part(self):
        return bool(self.old_checkpoint) or any(x.setting.is_basic for x in self._ever_listed)

    def _has_no_horizon(self):
        """Return whether a listed relay cannot say when a message can no longer come."""
        return any(relay.setting.is_basic for relay in self.job.relays)

    def _has_liar(self):
        return any(relay.setting.lying for relay in self._ever_listed)

    def _messages_of(self, rows):
        """Yield each message as often as the rows have all of its records."""
        times = Counter(row["content_id"] for row in rows if row["payload"] is not None)
        for row in rows:
            message = self.by_id.get(own_id := row["content_id"])
            if message is None and self._has_liar() and not self.job.names_topics:
                continue  # a liar is a sender too, and a read of all topics includes its own
            if message is None or row["payload"] not in {None, message.records.get(own_id)}:
                raise Violation("foreign row", f"nobody has sent {row['payload']}")
            if row["payload"] is None:
                continue
            if any(times[each] != times[own_id] for each in message.records):
                raise Violation("split pack", f"only some records of {message} are delivered")
            if own_id == min(message.records):
                self.seen["packs"] += len(message.records) > 1
                yield message

    # The checks.

    def check_batch_read(self, rows, stored):
        """Check the rows of a batch read against the messages that it must have."""
        found = Counter(self._messages_of(rows))
        if twice := [message for message, times in found.items() if times > 1]:
            raise Violation("repeat", f"a batch read has {listed(twice)} twice")
        if lacking := [message for message in stored if message not in found]:
            raise Violation("short batch read", f"it lacks {listed(lacking)}, and has not failed")

    @staticmethod
    def check_away(status, faults):
        """Check the status after a planning throughout which some relays had a fault."""
        for address, fault in faults.items():
            is_refused = address in status.refused
            if address not in status.away or (fault == "refuses the token" and not is_refused):
                raise Violation("status", f"it does not show that {address} {fault}")

    def check_caught_up(self):
        """Check that the stream has what honest relays hold, whatever a liar says."""
        self.gone()
        unread = []
        for message, record in self.records.items():
            holders = record.due_from.intersection(self.holders(message, self.job))
            if holders and not (record.delivered or record.gone_ms):
                unread.append(message)
        if unread:
            raise Violation("stored and unread", f"the stream does not deliver {listed(unread)}")

    def check_missing(self, status):
        """Check that `missing` leaves out the numbers below which a sender has begun long ago."""
        most = returned = 0
        for lane in {message.lane for message in self.records}:
            sent = [x for x in lane.messages if self.records[x].had_header]
            unread = [x for x in lane.messages if not self.records[x].delivered]
            if (
                sent
                and self._world.now_ms - sent[-1].sent_ms > _SLACK_MS + ACKNOWLEDGED_MS
                and self._is_at_all_relays(sent[0])
            ):
                unread = [x for x in unread if x.sent_ms > sent[0].sent_ms]
            most += len(unread)
            returned += len(lane.messages) - len(unread) if self._returns(lane) else 0
        causes = {
            "missing beside a liar": self._has_liar(),
            "missing in a lane that a relay cannot name": status.missing <= most + returned
            and (self._may_not_know() or self._has_older_part()),
        }
        if status.missing > most and not self._excuses(causes):
            raise Violation("false alarm", f"missing is {status.missing}, and {most} may come")

    def _returns(self, lane):
        """Return how often a sender has paused for longer than the retention."""
        pauses = (y.sent_ms - x.sent_ms for x, y in pairwise(lane.messages))
        return sum(each > self._ttls_ms(lane.topic)[0] for each in pauses)

    def _unrecorded_returns(self, lane):
        """Return the same for the pauses of which no listed relay can have a record."""
        if self._may_not_know() or self._has_older_part():
            return self._returns(lane)
        return sum(
            not (self.records[x].had_header & self.records[y].had_header & {*self.job.relays})
            for x, y in pairwise(lane.messages)
            if y.sent_ms - x.sent_ms > self._ttls_ms(lane.topic)[0]
        )

    def check_size(self, offset, lanes):
        """Check an offset that was written while all relays answered honestly."""
        if self._has_no_horizon():
            return
        text, now_ms = json.dumps(offset), self._world.now_ms
        for lane in lanes:
            if lane.id.hex() not in text or lane in self._first_job.starting_seqs:
                continue
            if lane.topic not in self.job.topics:
                continue  # no listing shows when it ends
            newest = max(
                (x.messages[-1] for x in lanes if x.id == lane.id), key=lambda x: x.sent_ms
            )
            is_unnamed = self.records[newest].had_header.isdisjoint(self.job.relays)
            ttl_ms = self._kept_ms(lane, is_unnamed=is_unnamed)
            longest_ms = max(ttl_ms, *(x.store.config.unnamed_ttl_ms() for x in self.job.relays))
            causes = {
                "a lane that stays beside a liar": self.last_lie_ms >= lane.messages[0].sent_ms,
                "a lane of an older checkpoint that stays": self.old_checkpoint
                and (is_unnamed or self._wiped_ms >= lane.messages[0].sent_ms),
            }
            age_ms = now_ms - max(newest.header.timestamp, self.last_lie_ms)
            is_stored = any(relay.store.head(lane.id).messages for relay in self.job.relays)
            if is_stored or age_ms <= _stay_ms(ttl_ms):
                continue
            if age_ms > _stay_ms(longest_ms) or not self._excuses(causes):
                text = f"{lane} is {age_ms // 1000} s old, with a retention of {ttl_ms // 1000} s"
                self._size = self._size or Violation("size", f"{text}, and still in the offset")
        if len(offset) > 16 + 8 * text.count("at:") + 5 * len(self._world.topics) + len(lanes):
            self._size = self._size or Violation("size", f"the offset has {len(offset)} keys")

    def _kept_ms(self, lane, *, is_unnamed):
        """Return the retention that counts for a lane; ``is_unnamed`` if no listed relay had it."""
        listed, topic = self.job.relays, lane.topic
        stating, others = [*listed], []
        if is_unnamed:
            stating += self._ever_listed
            others += self._ever_unlisted.intersection(listed)
        for each in (x for x in self._missing if x.topic == topic):
            is_named = any(each.id in x.lanes_of(topic) for x in listed)
            others += (x for x in listed if not (is_named and x.lanes_of(topic)))
        longest = (x.store.config.unnamed_ttl_ms() for x in others)
        return max([*(x.ttl_ms_of(topic) for x in stating), *longest])

    def check_end(self, status):
        """Check the account once all faults are over and everything has expired."""
        self.gone()
        self._check_conservation(status)
        self._check_count()
        unread = [x for x in self.records.values() if x.concerns_query and not x.delivered]
        passes_gaps = self.job.more.get("heads") == "latest"
        unread = [x for x in unread if x.had_header or not (x.is_unused or passes_gaps)]
        was_gone = any(x.gone_ms and x.concerns_query for x in self.records.values())
        if not (unread or was_gone or self._has_liar()):
            self.seen["healthy"] += 1
            causes = {
                "missed beside a relay that cannot say": self._may_not_know()
                or self._has_older_part(),
                **dict.fromkeys(sorted(self._may_miss), True),
            }
            may_miss = self._missed and self._excuses(causes)
            alarms = {
                "lost": status.lost,
                "missing": status.missing,
                "missed": not may_miss and self._periods(),
                "disputed": getattr(status, "disputed_losses", None),
            }
            alarms = {name: value for name, value in alarms.items() if value}
            if alarms:
                raise Violation("false alarm", f"a healthy history ends with {alarms}")
        if status.lag or status.away:
            raise Violation("false alarm", f"it ends with lag {status.lag}, away {status.away}")
        if self._size:
            raise self._size

    def _periods(self):
        return [tuple((x - START_MS) / 1000 for x in period) for period in self._missed]

    def _check_conservation(self, status):
        uncounted, quiet = [], []
        for message, record in self.records.items():
            is_excused = record.erased and self.job.passes_erasures
            if record.delivered or not record.due_from or is_excused:
                continue
            self.seen["losses"] += 1
            if record.disputed:
                continue
            is_missed = any(
                since_ms - _SLACK_MS <= message.sent_ms <= until_ms + _SLACK_MS
                for since_ms, until_ms in self._missed
            )
            if not is_missed:
                uncounted.append(message)
            may_be_quiet = {
                "a loss that a relay contradicts": record.is_contradicted,
                "a loss beside an older part": is_missed and self._has_older_part(),
            }
            if not (record.accepted or self._excuses(may_be_quiet)):
                quiet.append(message)
        # A liar can date the start of a deleted range back, but not its end.
        least = len({message.lane for message in uncounted} if self._has_liar() else uncounted)
        if least > self.lost + status.missing * self._has_no_horizon():
            shown = f"lost is {self.lost}, and missed {self._periods()}"
            raise Violation("silent loss", f"{shown}, of {self._described(uncounted)}")
        if quiet:
            raise Violation("quiet loss", f"a strict stream has passed {self._described(quiet)}")

    def _check_count(self):
        """Check that `lost` is no more than the sequences that were not delivered."""
        exact = returned = 0
        for lane in {message.lane for message in self.records}:
            records = [self.records[message] for message in lane.messages]
            read = list(accumulate((x.delivered for x in records), max))
            seen = [x for x, y in zip(records, read, strict=True) if y or x.concerns_query]
            unread = sum(not x.delivered or x.gone_ms > 0 for x in seen)
            exact += unread
            returned += unread and self._unrecorded_returns(lane) * len(records)
        bounds = {
            "the count beside a liar": self._has_liar(),
            "the count of a lane whose pause no relay records": self.lost <= exact + returned,
        }
        if self.lost > exact and not self._excuses(bounds):
            raise Violation("false alarm", f"lost is {self.lost}, of {exact} unread sequences")
