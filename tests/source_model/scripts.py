"""Written histories, for orders of events that the random ones hardly ever draw.

Each has messages of one topic, and ends as every history does.
"""

from dataclasses import replace
from functools import partial

from luxrelay.bus.erasure.orders import OrderScope

from .history import MINUTE_MS, A, B, History, Job
from .relay import Relay, Setting
from .world import Lane, Violation, listed


class Script(History):
    """A history that plays one of `SCRIPTS`, whose name takes the place of a seed."""

    def __init__(self, name, world, folder, *, verbose):
        super().__init__(0, world, folder, verbose=verbose)
        self._plot, self.kind, self.has, self._is_calm = SCRIPTS[name], "faulty", set(), True
        self.ttl_ms = 4 * MINUTE_MS
        self.before_tasks = None
        """What happens before the next task, once."""

    def play(self):
        self._plot(self)
        self.finish()

    def set_up(self, *settings, strict=True, selection=("subscribe", A), **options):
        """Open the relays, and return a lane; the query starts with the first trigger."""
        for name, setting in zip("ABC", settings or [Setting(self.ttl_ms)], strict=False):
            self.world.relays.append(Relay(self.world, name, setting, self._folder / name))
        self.world.wait(3 * self.ttl_ms)
        more = {"holePatienceMs": 1_000, "timeoutMs": 2_000, **options}
        self.job = Job((*self.world.relays,), selection, strict=strict, more=more)
        return self.new_lane()

    def new_lane(self):
        return self._new_lane(A)

    def _draw_run(self):
        return False, False

    def _between(self, step):
        if step == "a task" and (action := self.before_tasks):
            self.before_tasks = None
            action()

    def hold_back(self, lane, count):
        """Return messages that are signed, and not sent."""
        self.tell(f"{lane} holds {count} back")
        return [self._sign(lane) for _ in range(count)]

    def send_late(self, messages, relay=0):
        self.tell(f"{listed(messages)} arrive")
        for message in messages:
            self._copy(message, self.world.relays[relay], 0)


def _begins_above_one(history):
    """No relay has had the first numbers when they are overdue, so their expiry is no `missed`."""
    lane = history.set_up()
    history.catch_up()
    history.hold_back(lane, 2)
    history.send(lane, 2)
    history.catch_up()
    history.wait(100_000)
    history.catch_up()
    history.law.check_missing(history.query.status)
    history.idle()


def _payloads_gone_before_the_start(history):
    """The first batch has no room for a lane whose payloads went before the query began."""
    lane = history.set_up(Setting(history.ttl_ms, blob_ttl_ms=80_000), maxRowsPerTrigger=3)
    history.send(lane, 8)
    history.wait(120_000)
    history.send(lane, 2)


def _erased_before_the_start(history, *, is_dated=True):
    """The same for an erased message."""
    lane = history.set_up(maxRowsPerTrigger=3)
    history.send(lane, 8)
    message = lane.messages[6]
    history.enforce(OrderScope.MESSAGE, message.content_id, message, [message], is_dated=is_dated)
    history.wait(120_000)


def _erased_before_an_older_checkpoint(history):
    """An offset of version 1 has not noted that erasure, nor has a relay of 0.8.0 dated it."""
    _erased_before_the_start(history, is_dated=False)
    history.trigger()
    history.stop()
    offset = history.query.committed.items()
    kept = {key: value for key, value in offset if not key.startswith(("before:", "start"))}
    history.query.committed = kept | {"version": 1}
    history.law.old_checkpoint = "0.8"


def _late_messages_expire(history):
    """A batch takes some late messages, and the others expire while the query is stopped."""
    lane = history.set_up(maxBytesPerTrigger=1_500)
    history.send(lane, 1)
    history.catch_up()
    late = history.hold_back(lane, 20)
    history.send(lane, 1)
    history.wait(2_000)
    history.trigger()
    history.send_late(late)
    history.trigger()
    history.stop()
    history.wait(2 * history.ttl_ms)


def _gaps_with_latest_heads(history):
    """A stream with heads=latest passes a gap at a lane's start, and one in its middle."""
    lane = history.set_up(heads="latest")
    history.catch_up()
    for _ in range(2):
        history.hold_back(lane, 2)
        history.send(lane, 2)
        history.catch_up()


def _kept_by_an_absent_relay(history):
    """One relay has deleted what another, which is away, keeps for longer."""
    lane = history.set_up(Setting(history.ttl_ms), Setting(10 * history.ttl_ms), strict=False)
    history.send(lane, 1)
    history.catch_up()
    history.stop()
    history.send(lane, 2)
    history.wait(history.ttl_ms + 5_000)
    history.send(lane, 1)
    history.world.relays[1].fault = "cut off"
    history.catch_up()
    history.world.relays[1].fault = ""


def _returns_without_a_trace(history):
    """A lane returns that its relay cannot name any more, and the query stops at once."""
    lane = history.set_up(Setting(history.ttl_ms, lasting_heads_max=1, forgotten_max=2))
    history.send(lane, 4)
    for _ in range(4):
        history.idle()
    history.send(lane, 1)
    history.wait(2_000)
    history.trigger()
    history.stop()
    history.wait(2 * history.ttl_ms)


def _expired_start_at_one_relay(history):
    """A token is not served what has expired, and the other relay has only the next message."""
    setting = Setting(history.ttl_ms, gateway=True, cycle_ms=3 * history.ttl_ms)
    history.send(history.set_up(setting, setting, strict=False), 1)
    history.catch_up()
    history.stop()
    lane = history.new_lane()
    history.send_late(history.hold_back(lane, 3))
    history.wait(history.ttl_ms // 2)
    history.send_late(history.hold_back(lane, 1), relay=1)
    history.wait(history.ttl_ms // 2 + 5_000)
    history.catch_up()


def _expired_start_above_one(history):
    """The same where the sender has begun above 1, and one relay has all of its messages."""
    setting = Setting(history.ttl_ms, gateway=True, cycle_ms=3 * history.ttl_ms)
    history.send(history.set_up(setting, setting, strict=False), 1)
    history.catch_up()
    history.stop()
    lane = history.new_lane()
    history.hold_back(lane, 2)
    for count, time_ms in ((3, 0), (2, 5_000)):
        history.send_late(history.hold_back(lane, count))
        history.wait(history.ttl_ms // 2 + time_ms)
    history.catch_up()


def _expired_with_latest_heads(history):
    """A stream with heads=latest reads no page before its batch, and the head shows no loss."""
    setting = Setting(history.ttl_ms, gateway=True, cycle_ms=3 * history.ttl_ms)
    lane = history.set_up(setting, heads="latest")
    history.send(lane, 1)
    history.catch_up()
    history.stop()
    history.send(lane, 3)
    history.wait(history.ttl_ms // 2)
    history.send(lane, 1)
    history.wait(history.ttl_ms // 2 + 5_000)
    history.catch_up()


def _retention_below_the_cycle(history, relays=1):
    """Messages expire unread, and the margin passes too before the relay deletes them."""
    history.ttl_ms = MINUTE_MS
    setting = Setting(history.ttl_ms, gateway=True, cycle_ms=10 * MINUTE_MS)
    history.send(history.set_up(*[setting] * relays), 1)
    history.catch_up()
    history.stop()
    lane = history.new_lane()
    history.hold_back(lane, 2)
    history.send_late(history.hold_back(lane, 3))
    history.wait(20_000)
    if relays == 1:
        history.send_late(history.hold_back(lane, 1))
    history.wait(42_000)
    for _ in range(12):
        history.catch_up()


def _retention_below_the_cycle_at_one_of_two(history):
    """The same for a whole lane, which the other relay never had."""
    _retention_below_the_cycle(history, relays=2)


def _erased_above_a_gap(history):
    """A lane's only message is erased unread, so nothing follows its skipped numbers."""
    lane = history.set_up()
    history.catch_up()
    history.stop()
    history.hold_back(lane, 2)
    history.send(lane, 1)
    message = lane.messages[-1]
    history.enforce(OrderScope.MESSAGE, message.content_id, message, [message])


def _erased_above_a_later_gap(history):
    """The same above a message that was read and is still stored; the next run must fail."""
    lane = history.set_up()
    history.send(lane, 1)
    history.catch_up()
    history.stop()
    history.hold_back(lane, 1)
    history.send(lane, 1)
    message = lane.messages[-1]
    history.enforce(OrderScope.MESSAGE, message.content_id, message, [message])
    history.catch_up()
    if not history.query.status.lost:
        raise Violation("silent loss", "the stream has caught up, and lost is 0")


def _expired_before_a_coming_start(history):
    """Messages from between the first run and its startingTimestamp expire unread."""
    lane = history.set_up()
    history.job = replace(history.job, starting_ms=history.world.now_ms + 50_000)
    history.send(lane, 1)
    history.catch_up()
    history.stop()
    history.send(lane, 2)
    history.send(history.new_lane(), 3)
    history.wait(history.ttl_ms + 5_000)


def _expired_before_the_start_at_an_absent_relay(history):
    """Only a relay that is away at the start has had messages from before startingTimestamp."""
    lane = history.set_up(*[Setting(history.ttl_ms)] * 2)
    history.send_late(history.hold_back(lane, 3), relay=1)
    history.wait(5_000)
    history.job = replace(history.job, starting_ms=history.world.now_ms)
    history.send(history.new_lane(), 1)
    history.world.relays[1].fault = "cut off"
    history.catch_up()
    history.stop()
    history.wait(history.ttl_ms + 5_000)
    history.world.relays[1].fault = ""


def _lane_of_a_wiped_store(history):
    """No relay can name the topic of a lane, and another topic is kept for much longer."""
    setting = Setting(history.ttl_ms, longer_ttls_ms=((B, 20 * history.ttl_ms),))
    history.send(history.set_up(setting, selection=("subscribePattern", "/shop/*")), 1)
    history.catch_up()
    (relay,) = history.world.relays
    relay.restart(wiped=True)
    history.law.wiped(relay)


def _gone_in_the_last_lax_batch(history):
    """Planned messages expire before their task, and the run ends with that batch."""
    lane = history.set_up(strict=False)
    history.send(lane, 1)
    history.catch_up()
    history.send_late(history.hold_back(lane, 3))
    history.before_tasks = partial(history.wait, history.ttl_ms + 5_000)
    history.trigger()
    history.stop()
    history.job = replace(history.job, strict=True)


def _erased_in_a_lax_batch_at_an_absent_relay(history):
    """Only one relay has had the message, and it is away for the next two runs."""
    lane = history.set_up(*[Setting(history.ttl_ms)] * 2, strict=False, heads="latest")
    history.send(lane, 1)
    history.catch_up()
    history.send_late(messages := history.hold_back(lane, 1))
    erasure = OrderScope.MESSAGE, messages[0].content_id, messages[0], messages
    history.before_tasks = partial(history.enforce, *erasure)
    history.trigger()
    history.world.relays[0].fault = "cut off"
    for _ in range(2):
        history.stop()
        history.send_late(history.hold_back(history.new_lane(), 1), relay=1)
        history.trigger()
    history.world.relays[0].fault = ""


def _erased_at_an_absent_relay(history):
    """Only a relay that is away at the start has had a message, which was erased before."""
    lane = history.set_up(*[Setting(10 * history.ttl_ms)] * 2)
    history.send(lane, 1)
    history.send_late(messages := history.hold_back(lane, 3), relay=1)
    history.enforce(OrderScope.MESSAGE, messages[1].content_id, messages[1], messages[1:2])
    history.wait(120_000)
    history.world.relays[1].fault = "cut off"
    history.catch_up()
    history.world.relays[1].fault = ""


def _expired_at_an_absent_relay(history, *, is_erased=False):
    """Only a relay that is away at the start has a lane, which expires before it is back."""
    lane = history.set_up(*[Setting(history.ttl_ms)] * 2)
    history.send_late(messages := history.hold_back(lane, 3), relay=1)
    history.wait(100_000)
    history.send(history.new_lane(), 1)
    history.world.relays[1].fault = "cut off"
    history.catch_up()
    history.wait(80_000 if is_erased else history.ttl_ms)
    if is_erased:
        history.enforce(OrderScope.MESSAGE, messages[1].content_id, messages[1], messages[1:2])
    history.world.relays[1].fault = ""


def _erased_later_at_an_absent_relay(history):
    """The same where one of its messages is erased meanwhile."""
    _expired_at_an_absent_relay(history, is_erased=True)


def _erased_in_the_backlog(history):
    """A relay is away at the start, and a message of the backlog is erased later."""
    lane = history.set_up(*[Setting(10 * history.ttl_ms)] * 2, maxRowsPerTrigger=3)
    history.send(lane, 8)
    history.wait(120_000)
    history.world.relays[1].fault = "cut off"
    history.trigger()
    history.world.relays[1].fault = ""
    history.wait(120_000)
    message = lane.messages[6]
    history.enforce(OrderScope.MESSAGE, message.content_id, message, [message])


def _returns_and_expires(history, **setting):
    """The offset has dropped a lane, which returns twice while the query is stopped."""
    lane = history.set_up(Setting(history.ttl_ms, **setting))
    history.send(lane, 8)
    history.idle()
    history.stop()
    for _ in range(2):
        history.send(lane, 2)
        history.wait(1_000)
        history.send(history.new_lane(), 1)
        history.wait(3 * history.ttl_ms)
    history.world.relays[0].restart()


def _returns_and_is_forgotten(history):
    """The same where the relay no longer lists the lane."""
    _returns_and_expires(history, lasting_heads_max=1)


def _expired_across_a_coming_start(history):
    """Messages from both sides of startingTimestamp expire unread."""
    lane = history.set_up()
    history.job = replace(history.job, starting_ms=history.world.now_ms + 50_000)
    history.catch_up()
    history.stop()
    for _ in range(2):
        history.send(lane, 3)
        history.wait(60_000)
    history.wait(history.ttl_ms)


def _owed_across_a_coming_start(history, *, is_followed=True, **setting):
    """The same where the other relay never had them, so the stream waits for them first."""
    lane = history.set_up(Setting(history.ttl_ms, **setting), Setting(history.ttl_ms))
    history.job = replace(history.job, starting_ms=history.world.now_ms + 50_000)
    history.send(lane, 1)
    history.catch_up()
    history.stop()
    for _ in range(2):
        history.send_late(history.hold_back(lane, 3))
        history.wait(60_000)
    history.wait(history.ttl_ms - 50_000)
    history.send(lane if is_followed else history.new_lane(), 1)
    history.wait(2_000)
    history.catch_up()


def _claimed_across_a_coming_start(history):
    """The same where no message follows them, and their relay forgets the lane meanwhile."""
    _owed_across_a_coming_start(history, is_followed=False, lasting_heads_max=1, forgotten_max=2)
    history.stop()
    for _ in range(5):
        history.send(history.new_lane(), 1, plain=True)
        history.wait(1_000)
    history.catch_up()
    history.stop()
    history.wait(2 * history.ttl_ms)


def _evicted_and_sent_again(history):
    """A sender repeats a message that its relay has evicted, and that the stream has counted."""
    lane = history.set_up(Setting(history.ttl_ms, quota_bytes=4_000), strict=False)
    history.send(lane, 1)
    history.catch_up()
    history.send(lane, 8)
    history.wait(2_000)
    history.trigger()
    history.send_late(lane.messages[1:2])
    history.catch_up()
    if not history.law.records[lane.messages[1]].delivered:
        raise Violation("stored and unread", "the relay has acknowledged it again")


def _sent_late_below_an_eviction(history):
    """An eviction closes a gap that the stream has passed, and then its message arrives."""
    lane = history.set_up(Setting(history.ttl_ms, quota_bytes=4_000))
    history.send(lane, 1)
    history.catch_up()
    late = history.hold_back(lane, 1)
    for _ in range(5):
        history.send(lane, 2)
        history.wait(2_000)
        history.trigger()
    history.send_late(late)


def _moves_to_another_cluster(history, clusters=(2, 1)):
    """Lax runs go back and forth between two clusters, at which one key has numbered messages."""
    settings = (Setting(history.ttl_ms, cluster=number) for number in (1, 2))
    history.set_up(*settings, strict=False)
    history.lanes = [Lane(A, 1, cluster=number) for number in clusters]
    for lane in history.lanes:
        history.send(lane, 4)
    relays = history.world.relays
    for number, listed_now in enumerate([relays[:1], relays[1:]] * 2 + [relays]):
        history.stop()
        history.job = replace(history.job, relays=(*listed_now,))
        history.catch_up()
        for lane in history.lanes if number > 1 else ():
            history.send(lane, 1)


def _moves_to_a_newer_numbering(history):
    """The same where the second cluster's messages look like a restart."""
    _moves_to_another_cluster(history, clusters=(1, 2))


def _adds_a_relay_after_a_move(history):
    """The second cluster's other relay has the same numbering as the first that was listed."""
    settings = (Setting(history.ttl_ms, cluster=number) for number in (1, 2, 2))
    history.set_up(*settings, strict=False)
    history.lanes = [Lane(A, 1, cluster=number) for number in (2, 1)]
    for lane in history.lanes:
        history.send(lane, 4)
    relays = history.world.relays
    for listed_now in (relays[:1], relays[1:2], relays[1:]):
        history.stop()
        history.job = replace(history.job, relays=(*listed_now,), strict=len(listed_now) > 1)
        history.catch_up()
    history.send(history.lanes[0], 2)
    history.wait(5_000)
    history.catch_up()


def _drops_a_topic_after_a_lax_batch(history):
    """The run ends with that batch, and the next one sees no head of the topic."""
    history.set_up(strict=False, selection=("subscribe", f"{A},{B}"))
    history.catch_up()
    history.send(history._new_lane(B), 2)
    history.trigger()
    history.stop()
    history.job = replace(history.job, selection=("subscribe", A))
    history.catch_up()
    if periods := history.law._periods():
        raise Violation("false alarm", f"nothing is gone, but missed is {periods}")


def _lies_beside_a_narrow_token(history):
    """A false head claims a deletion, while the token hides its topic at the honest relay."""
    settings = Setting(history.ttl_ms, gateway=True), Setting(history.ttl_ms, lying=True)
    lane = history.set_up(*settings, selection=("subscribePattern", "/shop/*"))
    honest = history.world.relays[0]
    history.send(lane, 2)
    history.catch_up()
    history.wait(history.ttl_ms + 5_000)
    history.send(history.new_lane(), 1)
    history.catch_up()
    honest.narrowed = frozenset({A})
    history.lie(["head ahead"])
    for _ in range(2):
        history.catch_up()
    honest.narrowed = frozenset()


def _gap_before_an_ever_new_copy(history):
    """The first relay says at each planning that the message behind a gap has just arrived."""
    lane = history.set_up(Setting(history.ttl_ms, lying=True), Setting(history.ttl_ms))
    history.send(lane, 1)
    history.catch_up()
    history.lie(["just arrived"])
    for relays in ((0, 1), (0,)):
        history.hold_back(lane, 1)
        behind = history.hold_back(lane, 1)
        for relay in relays:
            history.send_late(behind, relay)
        history.send(lane, 1)
        history.wait(2_000)
        history.catch_up()
        history.law.check_caught_up()


SCRIPTS = {
    plot.__name__.removeprefix("_"): plot
    for plot in (
        _begins_above_one,
        _payloads_gone_before_the_start,
        _erased_before_the_start,
        _erased_before_an_older_checkpoint,
        _late_messages_expire,
        _gaps_with_latest_heads,
        _kept_by_an_absent_relay,
        _returns_without_a_trace,
        _expired_start_at_one_relay,
        _expired_start_above_one,
        _expired_with_latest_heads,
        _retention_below_the_cycle,
        _retention_below_the_cycle_at_one_of_two,
        _erased_above_a_gap,
        _erased_above_a_later_gap,
        _expired_before_a_coming_start,
        _expired_before_the_start_at_an_absent_relay,
        _lane_of_a_wiped_store,
        _gone_in_the_last_lax_batch,
        _erased_at_an_absent_relay,
        _expired_at_an_absent_relay,
        _erased_later_at_an_absent_relay,
        _erased_in_the_backlog,
        _returns_and_expires,
        _returns_and_is_forgotten,
        _expired_across_a_coming_start,
        _owed_across_a_coming_start,
        _claimed_across_a_coming_start,
        _evicted_and_sent_again,
        _sent_late_below_an_eviction,
        _moves_to_another_cluster,
        _moves_to_a_newer_numbering,
        _adds_a_relay_after_a_move,
        _drops_a_topic_after_a_lax_batch,
        _lies_beside_a_narrow_token,
        _gap_before_an_ever_new_copy,
        _erased_in_a_lax_batch_at_an_absent_relay,
    )
}
