/**
 * The state machine behind "one honest relay is enough". There is no I/O here.
 *
 * It takes the stream's events, the witnesses' heads, two timers and the time. A method that needs relays is a
 * generator: it yields a request and is sent the reply. Several may be suspended at once. Waits are measured and never
 * counted, since a hidden page runs its timers once a minute. docs/development/reader.md has the design, and
 * vectors/reader the traces that this and the Python client must both give.
 */

import { type Claim, Claims } from "../claims.js";
import { type Gap, isDeleted } from "../events.js";
import { covers, intersect, minus, type Range, union } from "../ranges.js";
import type { MessageRecord } from "../records.js";
import { BYTES_PER_MS_MIN } from "../uplink.js";
import type { Fetch, Input, Mark, Progress, Starts, Steps, Subscribed } from "./actions.js";
import { Arrivals } from "./arrivals.js";
import { CLOCKS_APART_MS, endOf, type Lane, type LaneTable, unreadOf } from "./lanes.js";
import { dateOf } from "./retired.js";
import { type Answer, answerOfGap, type Answers, judge, type Verdict } from "./verdicts.js";

/** In periods: a witness's turn, and the wait for a relay that has not confirmed a gap. */
export const TURN_PERIODS = 12;
export const WAIT_PERIODS = 12;
const BUSY_PERIODS = 2;
/** Fetched in one check beside a busy stream, which may bring them too. */
const BUSY_MESSAGES_MAX = 16;
/** Messages of a stream that counts as reading a backlog, and the factor by which it is left later. */
const [BACKLOG_PER_S, BACKLOG_PATIENCE] = [20, 4];
/** Heads of one witness that one check looks up at the stream's relay. */
const LOOKUPS_MAX = 4;
const WAITING_MAX = 4096;
/** Checks in a row in which mere events may fill the inbox; more could be a relay's flood. */
const EVENT_CHECKS_MAX = 2;

export interface Settings {
  /** The addresses of the relays; elsewhere a relay is its index. */
  readonly places: readonly string[];
  readonly periodMs: number;
  /** These three are saved; see `Position`. */
  readonly since: number;
  readonly completeMs: number;
  readonly horizonMs: number;
  /** It is new and has one topic, so its first message is the oldest that is stored. */
  readonly expectsOldest: boolean;
}

/** What has occupied the stream since the last check. */
export interface Load {
  /** On its connection, also for other streams. */
  readonly receivedBytes: number;
  /** It was not read for a while, as during a search. */
  readonly wasPaused: boolean;
  /** A task waits for room in the application's inbox. */
  readonly isWaiting: boolean;
  /** Such a wait has ended. */
  readonly hasWaited: boolean;
}

/** The stream, or the last one. */
class StreamState {
  /** The relay's time and time to live when it began; 0 if it does not say. */
  nowMs = 0;
  ttlMs = 0;
  /** What was dated up to here had expired then. */
  beganExpiredMs = 0;
  /** Of its own last progress; the reader's may be the word of another relay. */
  completeMs = 0;
  /** What the relay has declared that it lacks: by date, by lane, or in lanes that it cannot follow. */
  expiredMs = 0;
  readonly waiting = new Map<string, number>();
  dropsLanes = false;
  /** `RetiredLanes.forgottenMs` when it began. */
  forgottenMs = 0;

  constructor(
    readonly relay: number,
    readonly openedAt: number,
    /** The relay was asked to choose where lanes without a position begin. */
    readonly hasStart: boolean,
    public isOpen: boolean,
  ) {}
}

/** The new messages of one search, and the first relay that gave one. */
class Found {
  count = 0;
  source: { readonly relay: number; first: number; readonly topic: string } | undefined;
  last = 0;
  newestMs = 0;
  isAnswered = false;
  /** Is raised before the first message or open gap, so that no position is saved without it. */
  doubt: readonly [seq: number, timestamp: number] | undefined;

  constructor(readonly limit = 0) {}

  get isFull(): boolean {
    return this.limit > 0 && this.limit <= this.count;
  }
}

type Lacking = (first: number, last: number, answers: Answers) => void;
type Ranges = Omit<Fetch, "type" | "relay">;

/** Call `setTime` before each input and each reply. */
export class Reader {
  /** By the index of the witness. */
  readonly claims: readonly Claims[];
  since: number;
  completeMs: number;
  #hasBegun = false;
  #expectsOldest: boolean;
  #stream = new StreamState(0, 0, false, false);
  #movedAt = -Infinity;
  #checkedAt = -Infinity;
  #takenAt = -Infinity;
  #behindAt = -Infinity;
  #arrivals = new Arrivals();
  #eventChecks = 0;
  /** The periods after which a slow relay is left; it doubles, for the link may be slow. */
  #patience = TURN_PERIODS;

  constructor(
    readonly table: LaneTable,
    private readonly settings: Settings,
    makeClaims = (): Claims => new Claims(table.owes, () => table.now),
  ) {
    this.claims = settings.places.map(makeClaims);
    [this.since, this.completeMs, table.horizonMs] = [settings.since, settings.completeMs, settings.horizonMs];
    this.#expectsOldest = settings.expectsOldest;
  }

  /** The relay of the stream, or of the last one. */
  get source(): number {
    return this.#stream.relay;
  }

  setTime(now: number, clockMs: number): void {
    [this.table.now, this.table.clockMs] = [now, clockMs];
    if (this.#checkedAt === -Infinity) this.#checkedAt = this.#movedAt = now;
  }

  /** Notes a new stream, which was asked to begin at the table's cursors. */
  opened(relay: number, hasStart: boolean): void {
    if (relay !== this.source) this.#movedAt = this.table.now;
    this.#stream = new StreamState(relay, this.table.now, hasStart, true);
  }

  closed(): void {
    this.#stream.isOpen = false;
  }

  /** Takes the stream's next event; the one after it waits until these steps have ended. */
  *take(event: Input): Steps {
    const [table, stream] = [this.table, this.#stream];
    if (event.type === "record") yield* this.#message(event);
    else if (event.type === "gap") yield* this.#gap(event);
    else if (event.type === "progress") this.#progress(event);
    else if (event.type === "subscribed" || event.type === "live") {
      if (event.type === "subscribed") this.#begin(event);
      yield* this.#reach(event.lanes);
      if (event.type === "live") table.emit({ type: "live" });
    } else if (event.type !== "beyond") {
      if (event.type === "waiting" && stream.waiting.size < WAITING_MAX) stream.waiting.set(event.lane, event.last);
      stream.dropsLanes ||= event.type === "dropped" && event.lanes > 0;
      table.emit(event);
    } else if (!event.anew) table.reportBeyond(event);
    // A new beginning is reported once a signed message shows it.
    else if (table.find(event.lane)) table.rewind(event.lane, event.held);
  }

  #begin({ lanes, since, nowMs, expiredMs, horizonMs, forgottenMs, losses = [] }: Subscribed): void {
    const [table, stream] = [this.table, this.#stream];
    [stream.nowMs, stream.ttlMs, stream.beganExpiredMs] = [nowMs, expiredMs && nowMs - expiredMs, expiredMs];
    [stream.expiredMs, stream.forgottenMs] = [Math.min(expiredMs, table.clockMs), table.memory.retired.forgottenMs];
    table.relayHorizonMs = horizonMs;
    // Later, also in another run, a relay chooses only by `since`, and passes over nothing that is newer.
    const untilMs = Math.max(1, this.#hasBegun || this.since ? Math.min(this.since - 1, table.clockMs) : table.clockMs);
    const dated = (x: Mark): Mark => (this.since ? { ...x, timestamp: Math.min(x.timestamp, untilMs) } : x);
    const chosen = lanes.filter(([name, { seq }]) => stream.hasStart && seq && !table.find(name));
    table.emit({ type: "started", lanes: chosen.map(([name, start]) => table.start(name, dated(start), untilMs)) });
    this.#hasBegun = true;
    // A later time would have the next relay pass over new lanes.
    this.since ||= Math.min(since, Math.max(1, table.clockMs - CLOCKS_APART_MS));
    const unheard = losses.flatMap(([event, atMs]) => (this.completeMs && this.completeMs < atMs ? event : []));
    const earliest = new Map(unheard.sort((a, b) => b.sinceMs - a.sinceMs).map((x) => [x.source, x]));
    for (const event of earliest.values()) table.emit(event);
    if (this.completeMs && this.completeMs < forgottenMs) {
      table.emit({ type: "missed", sinceMs: this.completeMs });
      table.emit({ type: "progress", completeMs: forgottenMs, horizonMs: 0 }); // so that it is reported once
    }
    this.completeMs = Math.max(this.completeMs || Math.max(1, expiredMs), forgottenMs);
  }

  #progress(progress: Progress): void {
    this.#stream.completeMs = progress.completeMs || this.#stream.completeMs;
    this.completeMs = progress.completeMs || this.completeMs;
    // No horizon is later than what has expired by the relay's own time to live.
    const horizonMs = Math.max(0, Math.min(progress.horizonMs, this.completeMs - this.#stream.ttlMs));
    if (this.since <= horizonMs) this.since = 0; // all that the start has passed over is gone
    if (horizonMs) this.table.retireOld(horizonMs);
    this.table.emit({ ...progress, horizonMs });
  }

  *#message(record: MessageRecord): Steps {
    const [table, stream] = [this.table, this.#stream];
    const { namespaceId: name, seq } = record.header;
    if (this.#expectsOldest) this.#noteOldest(record);
    const found = seq - 1 === table.lanes.get(name)?.seq ? undefined : yield* this.#approach(record);
    const lane = table.get(name);
    if (seq > lane.seq && !record.contested) lane.movedAt = table.now;
    this.#takenAt = table.now;
    // An archive sends a forgotten lane again; no stored message had expired at the start.
    const isDelivered = table.take(record, false, record.expiresMs <= stream.nowMs);
    if (this.claims.length > 1) this.#arrivals.add(record, isDelivered, this.claims);
    // A contested message only proves that the others exist; they may still follow.
    if (found && !record.contested) yield* this.#name(stream.relay, name, found);
  }

  /** Brings a lane to just below a message; returns what the stream's relay has left out. */
  *#approach(record: MessageRecord): Steps<Found | undefined> {
    const { table } = this;
    const { namespaceId: name, seq } = record.header;
    table.memory.senders.accepts(record); // which tells whose lane a hole is in
    // A relay may send a contested message before its lane has begun.
    if (record.contested && !table.find(name)?.seq) return undefined;
    const isAnew = table.restart(record, false);
    const found = yield* this.#skipped(name, seq - 1, record.topic.name);
    if (!isAnew) return found;
    // The relay may have declared the hole, below the position that it was given.
    table.get(name).skippedBy = undefined;
    return undefined;
  }

  /**
   * Counts a new reader as up to date until the first message of its topic's backlog. It gets no progress before the end
   * of that backlog, and a relay that restarts meanwhile cannot vouch for the time to live before its start.
   */
  #noteOldest({ header, late }: MessageRecord): void {
    this.#expectsOldest = false;
    const completeMs = Math.min(header.timestamp - CLOCKS_APART_MS, this.#stream.nowMs);
    if (late || completeMs <= this.completeMs) return;
    this.completeMs = completeMs;
    this.table.emit({ type: "progress", completeMs, horizonMs: 0 });
  }

  /** Takes sequences up to which the relay says that it has sent everything. */
  *#reach(lanes: Starts): Steps {
    const { source } = this;
    for (const [name, { seq }] of lanes) {
      if (seq <= (this.table.find(name)?.seq ?? (this.#hasForgotten ? seq : 0))) continue;
      yield* this.#name(source, name, yield* this.#skipped(name, seq));
    }
  }

  /** Whether the stream may continue a lane of which the table knows nothing any more. */
  get #hasForgotten(): boolean {
    return this.table.memory.retired.forgottenMs !== this.#stream.forgottenMs;
  }

  *#gap(declared: Gap): Steps {
    const { table, source } = this;
    const { lane: name, first, last, newestMs = 0 } = declared;
    if (declared.reason === "displaced") {
      if (last > (table.find(name)?.origin.seq ?? 0)) table.emit(declared);
      return;
    }
    if (!first || first > last) return;
    const skipped = yield* this.#skipped(name, first - 1, declared.topic);
    const lane = table.get(name, declared.topic);
    // A relay's date cannot overrule a signed one, nor lie in the future.
    const isDated = lane.timestamp <= newestMs && newestMs <= table.clockMs + CLOCKS_APART_MS;
    const gap = isDated || !newestMs ? declared : { ...declared, newestMs: 0 };
    if (minus(intersect([[first, last]], 1, lane.seq), lane.gaps).length) {
      // Above the position a newer date is no news, so there only the first message's counts.
      const dateMs = Math.min(gap.newestMs ?? 0, last > lane.seq ? (gap.firstMs ?? 0) : Infinity);
      const isAnew = lane.timestamp && Math.max(lane.timestamp, lane.toldMs ?? 0) < dateMs;
      if (isDeleted(gap) && isAnew) table.setBack(name, first - 1);
      else if (last <= lane.seq && !isDeleted(gap)) table.rewind(name, first - 1);
    }
    if (isDeleted(gap) && lane.cursor !== undefined) {
      lane.cursor = last < lane.seq ? Math.max(lane.cursor, last) : undefined;
    }
    if (gap.reason === "evicted") lane.evictedTo = last;
    const ranges = union(intersect(lane.gaps, first, last), intersect([[first, last]], lane.seq + 1, last));
    const found = new Found();
    // A relay that has deleted the lane up to here cannot show that it has begun again below.
    // Another may, if it gives a part of the gap or has yet to confirm it.
    if (isDeleted(gap)) found.doubt = [endOf(lane), dateOf(lane)];
    yield* this.#fill(gap, ranges, this.#others, [answerOfGap(gap)], found);
    yield* this.#name(source, name, skipped);
  }

  /** Fills the hole up to a sequence that the stream has passed without declaring a gap. */
  *#skipped(name: string, last: number, topic?: string): Steps<Found> {
    const found = new Found();
    for (let lane; (lane = this.table.get(name, topic)).seq < last;) {
      const hole: Gap = { type: "gap", lane: name, first: lane.seq + 1, last, reason: "missing", topic };
      const wasRead = lane.isFresh && this.#hasForgotten;
      lane.skippedBy = wasRead ? undefined : this.source;
      // After the lane was set back, the stream's relay may have sent them already.
      const relays = [...this.#others, ...(lane.seq < (lane.repeats?.seq ?? 0) ? [this.source] : [])];
      yield* this.#fill(hole, [[hole.first, last]], relays, [{ expiredTo: wasRead ? last : 0 }], found);
    }
    return found;
  }

  get #others(): number[] {
    const { places } = this.settings;
    return places.slice(1).map((_, step) => (this.source + 1 + step) % places.length);
  }

  /** Delivers what the relays have of a new gap, and reports the rest. */
  *#fill(gap: Gap, ranges: readonly Range[], relays: readonly number[], given: Answers, found: Found): Steps {
    const { table } = this;
    const { senders, retired } = table.memory;
    if (senders.owns(gap.lane) === false) {
      table.settle({ gap, isConfirmed: true }, true);
      return;
    }
    // An archive would bring all the past of a lane that was forgotten.
    const storedOnly = !!table.get(gap.lane).isFresh && retired.forgottenMs > 0;
    yield* this.#search({ lane: gap.lane, ranges, storedOnly }, relays, found, (first, last, answers) => {
      for (const verdict of judge({ ...gap, first, last }, [...given, ...answers])) {
        if (!verdict.isConfirmed) this.#raiseDoubt(gap.lane, found);
        table.settle(verdict, this.#isExcused(gap, verdict, given, answers));
      }
    });
  }

  /**
   * Returns whether a wanted lane's gap may pass without an event; nothing else decides that. It may if it is shown to
   * precede the first run, or was read in a lane that is forgotten. Dates are a relay's word. So no excuse holds above a
   * message that was delivered, and an excused gap is still asked for until it is confirmed.
   */
  #isExcused(gap: Gap, verdict: Verdict, own: Answers, others: Answers): boolean {
    const { horizonMs, memory } = this.table;
    const { startMs, passedMs } = memory.start;
    if (!this.table.get(gap.lane).isFresh) return false;
    const excusedMs = Math.max(startMs, passedMs, memory.retired.forgottenMs && horizonMs);
    if (isDeleted(gap)) {
      if (gap.newestMs) return gap.newestMs <= excusedMs;
      // What expired at the peers is undated; a new reader meets it before any progress.
      const isFirstRun = this.#stream.expiredMs <= passedMs + CLOCKS_APART_MS;
      return passedMs > 0 && isFirstRun && !horizonMs && verdict.gap.reason === "expired";
    }
    if (own.some((each) => each?.expiredTo)) return true; // this very stream has sent it
    const expired = others.filter((each) => verdict.gap.last <= (each?.expiredTo ?? 0));
    return expired.length > 0 && expired.every((each) => each?.expiredMs && each.expiredMs <= excusedMs);
  }

  /** Asks the first relay, and the following ones for what it lacks, in order of sequence. */
  *#search(fetch: Ranges, relays: readonly number[], found: Found, lacking: Lacking, answers: Answers = []): Steps {
    const [relay, ...rest] = relays;
    let { ranges } = fetch;
    if (relay === undefined) {
      for (const [first, last] of ranges) lacking(first, last, answers);
      return;
    }
    for (let hasMore = true; ranges.length && hasMore && !found.isFull;) {
      const limit = Math.max(0, found.limit - found.count);
      const answer = yield* this.#ask({ ...fetch, type: "fetch", relay, ranges, limit });
      found.isAnswered ||= !!answer;
      hasMore = !!answer?.hasMore;
      for (const record of [...(answer?.messages ?? []), ...(hasMore ? [] : [undefined])]) {
        const seq = record?.header.seq ?? Infinity;
        const below = intersect(ranges, 1, seq - 1);
        if (below.length && hasRoom(found)) {
          yield* this.#search({ ...fetch, ranges: below }, rest, found, lacking, [...answers, answer]);
        }
        ranges = intersect(ranges, seq + 1, Infinity);
        if (record && hasRoom(found)) this.#takeFetched(relay, record, found);
      }
    }
  }

  *#ask(fetch: Fetch): Steps<Answer | undefined> {
    const answer = (yield fetch) as Answer | undefined;
    const { horizonMs } = this.table;
    if (answer && fetch.relay === this.source && fetch.isPatient) {
      // It may have forgotten the lane, and its floor with it.
      const dateMs = dateOf(this.table.get(fetch.lane));
      return dateMs && dateMs <= horizonMs ? { ...answer, expiredTo: Infinity } : answer;
    }
    if (answer?.windowMs === undefined) return answer;
    return { ...answer, windowMs: Math.max(answer.windowMs, horizonMs + 1, this.#stream.expiredMs + 1) };
  }

  #takeFetched(relay: number, fetched: MessageRecord, found: Found): void {
    const record = { ...fetched, late: false, contested: false };
    const { namespaceId: name, seq, timestamp } = record.header;
    this.#raiseDoubt(name, found);
    this.table.restart(record, true);
    if (seq > this.table.get(name).seq + 1 || !this.table.take(record, true, true)) return;
    found.source ??= { relay, first: seq, topic: record.topic.name };
    found.source.first = Math.min(found.source.first, seq);
    [found.last, found.newestMs] = [Math.max(found.last, seq), Math.max(found.newestMs, timestamp)];
    found.count++;
  }

  #raiseDoubt(name: string, found: Found): void {
    if (found.doubt) this.table.doubt(name, this.table.get(name), ...found.doubt);
    found.doubt = undefined;
  }

  /** Delivers what any relay has of a range that was signed again; returns those sequences. */
  *#newer(fetch: Ranges, relays: readonly number[], found: Found): Steps<Range[]> {
    let given: Range[] = [];
    for (const relay of relays) {
      const lacks: Range[] = [];
      yield* this.#search({ ...fetch, storedOnly: true }, [relay], found, (first, last) => lacks.push([first, last]));
      given = union(given, minus(fetch.ranges, lacks));
    }
    return given;
  }

  /** Asks all relays for the open gaps; those of an earlier run no stream would fill. */
  *refill(): Steps {
    const { lanes, unsettled } = this.table;
    for (const name of [...unsettled]) {
      const [{ source }, found] = [this, new Found()];
      let lane = lanes.get(name);
      if (lane?.gaps.length) yield* this.#refillLane(name, lane, found);
      if ((lane = lanes.get(name))?.doubt) yield* this.#seekDoubt(name, lane, lane.doubt);
      if (!(lane = lanes.get(name))?.gaps.length && !lane?.doubt) unsettled.delete(name);
      if (lane?.skippedBy === source) yield* this.#name(source, name, found);
    }
  }

  *#seekDoubt(name: string, lane: Lane, { seq, timestamp }: Mark): Steps {
    const since = (lane.doubtedAt ??= this.table.now);
    const fetch = { lane: name, ranges: [[1, seq] as const], sinceMs: timestamp + 1, isPatient: true };
    const found = new Found();
    const unread = minus(unreadOf(lane), lane.gaps);
    // The stream's relay too: the doubt may have arisen at another.
    const relays = [...this.#others, this.source];
    const given = yield* this.#newer(fetch, relays, found);
    if (found.source) {
      const held = found.source.first - 1;
      if (held && held + 1 === given[0]?.[0] && covers(unread, held + 1)) {
        // No relay shows where it has begun again, so more may be gone below.
        this.table.reportBeyond({ type: "beyond", lane: name, held, position: seq, anew: true });
      }
      // What follows a new message was not read either, and exists if a newer one is above it.
      const last = endOf(this.table.get(name)) > seq ? seq : (given.at(-1)?.[1] ?? 0);
      const holes = minus([[found.source.first, last]], given).filter(([first]) => first <= found.last + 1);
      // Unless a relay has an older message there: processes that share a key take turns.
      const kept = yield* this.#newer({ ...fetch, ranges: holes, sinceMs: 0 }, relays, new Found());
      this.table.reopen(name, minus(holes, kept));
    }
    // The client is cut off, so the wait begins again.
    if (!found.isAnswered) lane.doubtedAt = lane.nextDoubtMs = undefined;
    if (this.table.get(name).doubtedAt !== since || !this.#hasWaited(since)) return;
    lane.doubt = lane.doubt && lane.nextDoubtMs ? { ...lane.doubt, timestamp: lane.nextDoubtMs } : undefined;
    lane.doubtedAt = lane.nextDoubtMs = undefined;
    this.table.save(name);
  }

  *#refillLane(name: string, lane: Lane, found: Found): Steps {
    const { table } = this;
    const wait = lane.wait && lane.wait[1] >= (lane.gaps[0]?.[0] ?? 0) ? lane.wait : undefined;
    const waitedTo = wait && this.#hasWaited(wait[0]) ? wait[1] : 0;
    const [{ evictedTo = 0, gaps: ranges }, newestMs] = [lane, dateOf(lane)];
    // An excused gap that is no longer quiet has become a hole, and was never reported.
    const excusedTo = lane.origin.timestamp ? 0 : lane.origin.seq;
    let pendingTo = 0;
    const fetch = { lane: name, ranges, isPatient: true };
    yield* this.#search(fetch, [this.source, ...this.#others], found, (first, end, answers) => {
      // The lane may have been set back meanwhile.
      const [last, reason] = [Math.min(end, table.get(name).seq), first <= evictedTo ? "evicted" : "missing"];
      for (const verdict of judge({ type: "gap", lane: name, first, last, reason, newestMs }, answers, waitedTo)) {
        table.settle(verdict, false, verdict.gap.first <= excusedTo);
        if (verdict.deletedAt && !verdict.isConfirmed && !verdict.isDisputed) pendingTo = verdict.gap.last;
      }
    });
    const after = table.get(name);
    if (excusedTo && !after.origin.timestamp) {
      after.origin = { seq: Math.min(excusedTo, after.quiet.at(-1)?.[1] ?? 0), timestamp: 0 };
    }
    after.wait = pendingTo ? ((waitedTo ? undefined : wait) ?? [table.now, pendingTo]) : undefined;
  }

  #hasWaited(since: number): boolean {
    return this.table.now - since >= WAIT_PERIODS * this.settings.periodMs;
  }

  /** Compares the witnesses' heads with what has arrived; call it about once a period. */
  *check(load: Load): Steps {
    const [table, stream] = [this.table, this.#stream];
    const [spanMs, arrivals] = [table.now - this.#checkedAt, this.#arrivals];
    [this.#checkedAt, this.#arrivals] = [table.now, new Arrivals()];
    const isLoaded =
      load.receivedBytes >= BYTES_PER_MS_MIN * spanMs || load.wasPaused || load.isWaiting || load.hasWaited;
    const isBusy = stream.isOpen && isLoaded;
    if (isLoaded) arrivals.defer(table.now, table.clockMs);
    if (this.#awaitsApplication(load, arrivals) || this.#periods(this.#movedAt) < 1 || !this.#hasBegun) return;
    const isOwed = ({ head }: Claim): boolean => table.owes(head);
    let longest: readonly [number, Claim] | undefined;
    for (const [witness, claims] of this.claims.entries()) {
      if (witness === stream.relay) continue;
      const unmet = claims.unmet(this.settings.periodMs);
      const overdue = unmet.filter((claim) => this.#isOverdue(claim, isBusy));
      yield* this.#fetchHeads(witness, overdue.length ? overdue : yield* this.#admitted(unmet), stream.relay);
      if (this.source !== stream.relay || (isBusy && !stream.isOpen)) return;
      const slow = isBusy ? unmet.filter(isOwed).reverse() : [];
      yield* this.#fetchHeads(witness, this.#due(witness, slow, arrivals.oldestMs));
      for (const claim of slow.filter(isOwed))
        if (!longest || claim.since < longest[1].since) longest = [witness, claim];
    }
    if (!longest) this.#patience = TURN_PERIODS;
    else {
      const patience = this.#patience * (1000 * arrivals.count >= BACKLOG_PER_S * spanMs ? BACKLOG_PATIENCE : 1);
      if (this.#periods(Math.max(longest[1].since, this.#behindAt)) < patience) return;
      if ((yield* this.#proof(...longest))?.header.seq !== longest[1].head.latestSeq) return;
      this.#patience *= 2;
      yield { type: "leave", witness: longest[0] };
    }
  }

  /** Returns whether the application is why the stream has shown nothing. */
  #awaitsApplication({ isWaiting, hasWaited }: Load, { count }: Arrivals): boolean {
    const isBehind = isWaiting || hasWaited;
    if (isBehind) this.#behindAt = this.table.now;
    this.#followExpiry();
    if (isBehind && !count) return !hasWaited || ++this.#eventChecks <= EVENT_CHECKS_MAX;
    this.#eventChecks = 0;
    return false;
  }

  /** While the application is behind, the relay may delete what it could not send. */
  #followExpiry(): void {
    const [{ now, clockMs }, stream] = [this.table, this.#stream];
    if (this.#behindAt !== this.#checkedAt || !stream.beganExpiredMs) return;
    stream.expiredMs = Math.min(stream.beganExpiredMs + now - stream.openedAt, clockMs);
  }

  #isOverdue(claim: Claim, isBusy: boolean): boolean {
    // A backlog pauses for a reconnection.
    const hasPaused = this.table.now - (claim.deferredAt ?? -Infinity) < BUSY_PERIODS * this.settings.periodMs;
    return !(isBusy || hasPaused) || this.#isPassed(claim);
  }

  /** Returns the periods since a time, of which only those at the stream's relay count. */
  #periods(since: number): number {
    return (this.table.now - Math.max(since, this.#movedAt)) / this.settings.periodMs;
  }

  /** Returns whether the relay has sent all that it had stored a period after a head came. */
  #isPassed({ since }: Claim): boolean {
    const { nowMs, openedAt, completeMs } = this.#stream;
    return nowMs > 0 && nowMs + Math.max(0, since + this.settings.periodMs - openedAt) <= completeMs;
  }

  /** Yields the heads to fetch beside a busy stream, each once the one before is fetched. */
  *#due(witness: number, claims: readonly Claim[], oldestMs: number): Iterable<Claim> {
    for (const claim of claims) {
      if (!this.#staysAway(claim, oldestMs)) continue;
      yield claim;
      // The head that has taken its place may have waited long enough, too.
      const later = this.claims[witness]?.lanes.get(claim.head.lane);
      if (later && this.#periods(later.since) >= 1 && this.#staysAway(later, oldestMs)) yield later;
    }
  }

  /** A stream that brings older messages may be in a backlog, so the lane has to stand for a turn. */
  #staysAway({ head, since, behindSince, deferredAt = -Infinity }: Claim, oldestMs: number): boolean {
    if (this.table.now - deferredAt < TURN_PERIODS * this.settings.periodMs) return false;
    if (head.latestTimestamp < oldestMs) return this.#periods(since) >= BUSY_PERIODS;
    const movedAt = this.table.find(head.lane)?.movedAt ?? -Infinity;
    // Unless another lane has moved since, the whole stream has stood.
    return movedAt < this.#takenAt && this.#periods(Math.max(behindSince, movedAt)) >= TURN_PERIODS;
  }

  /** Returns a head of which the stream's relay admits that it lacks it, if one is found. */
  *#admitted(claims: readonly Claim[]): Steps<Claim[]> {
    for (const claim of claims.filter(({ isHeld }) => !isHeld).slice(0, LOOKUPS_MAX)) {
      const lacks = yield { type: "lacks", head: claim.head };
      if (lacks !== false) return lacks ? [claim] : [];
      claim.isHeld = true;
    }
    return [];
  }

  /** Fetches lanes up to the heads that a witness can show; in part, unless a relay is accused. */
  *#fetchHeads(witness: number, claims: Iterable<Claim>, accused?: number): Steps {
    const { table } = this;
    const until = table.now + this.settings.periodMs;
    let room = accused === undefined ? BUSY_MESSAGES_MAX : 0;
    for (const claim of claims) {
      if (table.now > until) return; // the other witnesses must not wait
      if (!table.owes(claim.head)) continue;
      const [proof, found] = [yield* this.#proof(witness, claim), new Found(room)];
      if (!proof) return;
      if (proof.header.seq !== claim.head.latestSeq) continue;
      this.#followExpiry(); // this check, too, may have waited for the application
      yield* this.#fetchUpTo(witness, proof, found);
      if (found.isFull) return;
      this.claims[witness]?.settle(claim);
      room &&= room - found.count;
      if (accused !== undefined && (yield* this.#name(accused, claim.head.lane, found))) return;
    }
  }

  /** Returns the message of a head, or the one before it: an erased head is no failure. */
  *#proof(witness: number, claim: Claim): Steps<MessageRecord | undefined> {
    const answer = (yield { type: "prove", relay: witness, head: claim.head }) as Answer | undefined;
    const claims = this.claims[witness];
    const proof = answer?.messages?.[0];
    if (proof && proof.header.seq !== claim.head.latestSeq) {
      // It has to wait too, or a witness could show a message a moment before the stream does.
      const head = { ...claim.head, latestSeq: proof.header.seq, latestTimestamp: proof.header.timestamp };
      claims?.settle(claim);
      claims?.add(head);
      const earlier = claims?.lanes.get(head.lane);
      if (earlier) Object.assign(earlier, { behindSince: claim.behindSince, deferredAt: claim.deferredAt });
    } else claims?.answered(claim, answer && !!proof, TURN_PERIODS * this.settings.periodMs);
    return proof;
  }

  *#fetchUpTo(witness: number, proof: MessageRecord, found: Found): Steps {
    const { table } = this;
    const [{ namespaceId: name, seq, timestamp }, { senders }] = [proof.header, table.memory];
    const lane = table.get(name, proof.topic.name);
    senders.accepts(proof);
    // A witness that keeps messages for longer may have the lane from before it began again.
    const isRepeat = table.has(proof) && timestamp < lane.timestamp;
    if (isRepeat || senders.owns(name) === false || table.precedesStart(lane, seq, timestamp)) return;
    // The stream's relay has a vote too: it may be honest and behind, and the witness a liar.
    const relays = [...new Set([witness, ...this.#others, this.source])];
    if (lane.seq && dateOf(lane)) {
      // The sender may have restarted at sequence 1. If those messages have expired at the
      // stream's relay, this witness may lack them too, so ask every relay.
      if (timestamp <= this.#stream.expiredMs) table.doubt(name, lane, endOf(lane));
      // If the sender has restarted and passed our position, the message with the position's
      // sequence is newer than the one that we read.
      const span: Range = seq > lane.seq ? [lane.seq, lane.seq] : [1, seq];
      yield* this.#newer({ lane: name, ranges: [span], sinceMs: dateOf(lane) + 1 }, [witness], found);
    }
    const [first, last] = [table.get(name).seq + 1, seq - 1];
    const hole: Gap = { type: "gap", lane: name, first, last, reason: "missing", topic: proof.topic.name };
    if (first <= last) yield* this.#fill(hole, [[first, last]], relays, [], found);
    if (!found.isFull) this.#takeFetched(witness, proof, found);
  }

  /** Names a relay for messages that another has given, and leaves it, unless it is excused. */
  *#name(accused: number, lane: string, { source, last, newestMs }: Found): Steps<boolean> {
    const [stream, { places }] = [this.#stream, this.settings];
    if (!source || accused !== stream.relay || source.relay === accused) return false;
    if (last <= (stream.waiting.get(lane) ?? 0) || stream.dropsLanes || newestMs <= stream.expiredMs) return false;
    const { relay: witness, first, topic } = source;
    const wasOpen = stream.isOpen; // between two connections it could not have delivered them
    if (!(yield { type: "leave", witness, withheld: topic })) return false;
    stream.isOpen = false;
    const relays = { relay: places[accused] ?? "", witness: places[witness] ?? "" };
    if (wasOpen) this.table.emit({ type: "withheld", ...relays, lane, first, last, topic });
    return true;
  }
}

/** The search changes it between two tests, which the type checker does not see. */
function hasRoom(found: Found): boolean {
  return !found.isFull;
}
