/**
 * One record for each lane, and the rules by which a message or a verdict changes it. There is no I/O here.
 *
 * Each change is emitted as it is made, and `Position` applies the same items once the application has taken them. The
 * stream, the witnesses and the search for open gaps may bring one message in any order, so a repeat changes nothing.
 * Time does not run backwards in a lane: a message at or below the position that is newer than all before it was never
 * read. docs/development/reader.md has the design, which the Python client shares.
 */

import { type Gap, isDeleted, type SubscriberEvent } from "../events.js";
import type { LaneEnd } from "../gateway.js";
import type { RecentIds } from "../handled.js";
import { isUnverifiable } from "../header.js";
import { add, covers, intersect, minus, type Range, subtract, union } from "../ranges.js";
import type { MessageRecord } from "../records.js";
import type { Senders } from "../senders.js";
import type { Doubt, Item, LanePosition, Mark } from "./actions.js";
import { dateOf, type RetiredLanes } from "./retired.js";
import type { Verdict } from "./verdicts.js";

/** How far a message's date may be from a relay's clock: its sender's clock may differ, and so may another relay's. */
export const CLOCKS_APART_MS = 60_000;
/** Open gaps of one lane; beyond this the oldest are no longer asked for. */
export const GAPS_MAX = 1024;
/** What stays of a table that exceeds its limit; finding the oldest lane again each time would be slow. */
export const LANES_KEPT_SHARE = 0.99;
/** No message as young as this is taken for one of a lane that was read and forgotten. */
const RECENT_MS = 600_000;
const NOTHING: Mark = { seq: 0, timestamp: 0 };
export const UNREAD: LanePosition = {
  ...NOTHING,
  origin: NOTHING,
  gaps: [],
  quiet: [],
  doubt: undefined,
  former: [],
  toldMs: 0,
};

export type Lane = { -readonly [Field in keyof LanePosition]: LanePosition[Field] } & {
  /** This run has found it without a position, and has delivered nothing of it. */
  isFresh?: boolean;
  /** It is a topic's own namespace, in which several keys may have one slot. */
  isShared?: boolean;
  /** Where the stream stands while it is below `seq`. */
  cursor?: number | undefined;
  /** What is at or below this may come again. */
  repeats?: Mark;
  /** When the stream last brought its next message. */
  movedAt?: number;
  /** Up to here a stream has called it evicted, which a head does not say. */
  evictedTo?: number;
  /** The relay that has left a hole in it without declaring a gap. */
  skippedBy?: number | undefined;
  /** Since when a confirmation is awaited for its gaps, and up to which sequence. */
  wait?: readonly [since: number, last: number] | undefined;
  /** When its doubt was first asked for. */
  doubtedAt?: number | undefined;
  /** The date of a doubt that has arisen since, and that gets a wait of its own. */
  nextDoubtMs?: number | undefined;
  /** The message at its end is older than one below it, so it may precede a new beginning. */
  isBackdated?: boolean;
};

/** What the subscription has read, also what waits in its inbox. */
export interface Memory {
  readonly ids: RecentIds;
  /** Relays send the messages of sequences that were signed twice on every connection, until they expire. */
  readonly contested: RecentIds;
  readonly retired: RetiredLanes;
  readonly senders: Pick<Senders, "accepts" | "owns" | "refusal">;
  /** See `Position`. */
  readonly start: { readonly startMs: number; readonly passedMs: number };
}

export class LaneTable {
  /** The lane that moved last is last. */
  readonly lanes = new Map<string, Lane>();
  /** Includes all that have a gap or a doubt. */
  readonly unsettled = new Set<string>();
  /** `performance.now` and the client's clock, as `Reader.setTime` has last given them. */
  now = 0;
  clockMs = 0;
  /** Of the last progress, and of the start of the stream. */
  horizonMs = 0;
  relayHorizonMs = 0;
  readonly #savedForgottenMs: number;
  #beganAt = Infinity;

  constructor(
    saved: Iterable<readonly [string, Lane]>,
    readonly memory: Memory,
    readonly emit: (item: Item) => void,
  ) {
    for (const [name, lane] of saved) {
      this.lanes.set(name, { ...lane });
      if (lane.gaps.length || lane.doubt) this.unsettled.add(name);
    }
    this.#savedForgottenMs = memory.retired.forgottenMs;
  }

  /** Returns the record of a lane, or what remains of it since it was retired. */
  find(name: string): Lane | undefined {
    const lane = this.lanes.get(name);
    const [seq = 0, timestamp = 0, originSeq = 0] = (lane ? undefined : this.memory.retired.get(name)) ?? [];
    if (!seq) return lane;
    const origin = originSeq ? { seq: originSeq, timestamp } : NOTHING;
    return { ...UNREAD, seq, timestamp, origin, repeats: { seq, timestamp } };
  }

  /** Returns the record of a lane, which is made if there is none. */
  get(name: string, topic?: string): Lane {
    let lane = this.lanes.get(name);
    if (!lane) {
      lane = { ...(this.find(name) ?? { ...UNREAD, isFresh: true }), topic };
      this.lanes.set(name, lane);
      if (lane.origin.seq) this.save(name); // the position may have retired it too
    }
    lane.topic ??= topic;
    return lane;
  }

  position(name: string): LanePosition {
    const { seq, timestamp, origin, gaps, quiet, doubt, former, toldMs, topic } = this.get(name);
    return { seq, timestamp, origin, gaps, quiet, doubt, former, toldMs, topic };
  }

  save(name: string): void {
    this.emit({ type: "lane", name, position: this.position(name) });
  }

  /** Begins a lane behind a sequence that a relay has chosen. */
  start(name: string, start: Mark, untilMs: number): [string, LanePosition] {
    // No witness could show that a date in the future is false.
    const timestamp = start.timestamp > this.clockMs + CLOCKS_APART_MS ? this.clockMs : start.timestamp;
    const origin = { seq: start.seq, timestamp: Math.max(timestamp, untilMs) };
    this.lanes.set(name, { ...UNREAD, seq: start.seq, timestamp, origin });
    return [name, this.position(name)];
  }

  has({ header }: MessageRecord): boolean {
    return this.memory.ids.has(header) || this.memory.contested.has(header);
  }

  /** Sets a lane back if a message shows that it has begun again; returns whether it has. */
  restart(record: MessageRecord, fetched: boolean): boolean {
    const { namespaceId: name, seq, timestamp } = record.header;
    const lane = this.get(name, record.topic.name);
    if (seq > lane.seq || this.has(record) || covers(lane.gaps, seq)) return false;
    // A contested message may well be newer, so it counts only where the end is in question.
    const isInQuestion = lane.seq === lane.origin.seq || isUnconfirmed(lane);
    if (record.contested && (name === record.topic.namespace || !isInQuestion)) return false;
    if (!isNewer(lane, timestamp) || this.precedesStart(lane, seq, timestamp)) return false;
    this.doubt(name, lane, seq - 1); // the relay may have left out the first messages of the new lane
    if (record.late || record.contested) return false;
    const same = Math.min(seq - 1, fetched ? seq : (lane.cursor ?? seq));
    // The stream sends the candidates for one slot one after another.
    this.setBack(name, same, seq < lane.seq || lane.cursor !== undefined);
    return true;
  }

  /** Has all relays asked for what is newer than the lane or a date, up to a sequence. */
  doubt(name: string, lane: Lane, seq: number, timestamp = dateOf(lane)): void {
    if (!seq || !timestamp) return;
    const { doubt = { seq, timestamp, unreadTo: seq, found: [], foundMs: 0 } } = lane;
    lane.doubt = { ...doubt, seq: Math.max(seq, doubt.seq), timestamp: Math.min(timestamp, doubt.timestamp) };
    // Prolonging the wait instead would fetch ever more while doubts keep arising.
    if (lane.doubtedAt !== undefined) lane.nextDoubtMs = Math.min(lane.nextDoubtMs ?? timestamp, timestamp);
    this.unsettled.add(name);
    this.save(name);
  }

  /** Expects the sequences above one again, because they may have been signed again. */
  setBack(name: string, seq: number, isNews = true): void {
    const lane = this.get(name);
    if (isNews) this.reportBeyond({ type: "beyond", lane: name, held: seq, position: lane.seq, anew: true });
    expectRepeats(lane);
    const passed = minus([[1, lane.seq]], lane.gaps);
    lane.former = [
      ...(lane.former ?? []).filter(([first, last]) => minus([[first, last]], passed).length),
      ...intersect(passed, seq + 1, lane.seq).map((each) => [...each, lane.timestamp] as const),
    ].slice(-GAPS_MAX);
    [lane.seq, lane.cursor, lane.isBackdated] = [seq, undefined, false];
    [lane.gaps, lane.quiet] = [intersect(lane.gaps, 1, seq), intersect(lane.quiet, 1, seq)];
    this.save(name);
  }

  /**
   * Takes a message that has no hole below it; returns whether it was new and wanted. One that `isOld` may be of a lane
   * that was read and forgotten.
   */
  take(record: MessageRecord, fetched: boolean, isOld: boolean): boolean {
    const { header, contested, payload } = record;
    const { namespaceId: name, seq, timestamp } = header;
    const lane = this.get(name, record.topic.name);
    lane.isShared = name === record.topic.namespace;
    const isNext = seq > lane.seq;
    const isMissing = !isNext && covers(lane.gaps, seq);
    const isNew = !(
      this.has(record) ||
      this.precedesStart(lane, seq, timestamp) ||
      (isOld && !!lane.isFresh && timestamp <= this.#readMs) ||
      this.#wasRead(lane, record, isMissing)
    );
    const late = isMissing || (!isNext && (fetched || record.late || seq !== lane.seq || lane.cursor !== undefined));
    const isNewest = timestamp > lane.timestamp && (isNext || isMissing) && !contested;
    if (isNewest && !isContinuedBy(lane, seq)) this.doubt(name, lane, endOf(lane));
    if (!(fetched || record.late || contested)) lane.cursor = seq < lane.seq ? seq : undefined;
    const isWanted = this.memory.senders.accepts(record) && isNew;
    const refused = isNew && !isWanted && this.memory.senders.refusal(record);
    if (refused) this.emit(refused);
    if (isWanted && !payload && !isUnverifiable(header)) {
      if (isNext && !contested) this.settle({ gap: gapAt(record, "coming") });
      return false;
    }
    if (contested) {
      // It moves nothing, for the slot's other content may still be owed.
      if (!this.memory.contested.add(header)) return isWanted;
      this.#passOn({ ...record, late: true }, isWanted);
      if (timestamp > Math.max(lane.timestamp, lane.toldMs ?? 0)) {
        lane.toldMs = Math.min(timestamp, Number.MAX_SAFE_INTEGER);
        this.save(name);
      }
      return isWanted;
    }
    if (!(isNew || isNext || isMissing)) return false;
    this.#passOn({ ...record, late }, isWanted);
    this.#advance(lane, record);
    if (fetched) expectRepeats(lane);
    lane.isFresh &&= !isNew;
    return isWanted;
  }

  #passOn(record: MessageRecord, isWanted: boolean): void {
    if (isWanted && !record.payload) this.emit(gapAt(record, "unverifiable"));
    this.emit(isWanted && record.payload ? record : { type: "passed", record });
  }

  #advance(lane: Lane, { header }: MessageRecord): void {
    const { namespaceId: name, seq, timestamp } = header;
    this.memory.ids.add(header);
    lane.doubt = doubtAfter(lane, seq, timestamp);
    // In a topic's own namespace several keys write, and their timestamps have no order.
    if (seq > endOf(lane)) lane.isBackdated = timestamp < lane.timestamp && !lane.isShared;
    lane.timestamp = Math.min(Math.max(lane.timestamp, timestamp), Number.MAX_SAFE_INTEGER);
    if (seq > lane.seq) this.#moveTo(name, lane, seq);
    else if (lane.gaps.length) {
      lane.gaps = subtract(lane.gaps, seq).slice(-GAPS_MAX);
      if (!lane.quiet.length || seq > lane.origin.seq) return;
      lane.quiet = intersect(lane.quiet, 1, seq - 1); // what was excused above it is now a hole
      this.save(name);
    }
  }

  #moveTo(name: string, lane: Lane, seq: number): void {
    lane.seq = seq;
    this.lanes.delete(name);
    this.lanes.set(name, lane);
  }

  /** Returns whether a message was published before the first run began. */
  precedesStart(lane: Lane, seq: number, timestamp: number): boolean {
    if (seq <= lane.origin.seq && timestamp <= lane.origin.timestamp) return true;
    // If the clock has gone back since the start, new messages are dated before it.
    const startMs = Math.min(this.memory.start.startMs, this.clockMs - CLOCKS_APART_MS);
    const isAbove = seq > Math.max(lane.seq, lane.repeats?.seq ?? 0); // also above where it was set back from
    // Until the lane has left its origin, its date is only what a relay said at the start.
    const hasMoved = !lane.isFresh && (lane.seq > lane.origin.seq || lane.timestamp >= lane.origin.timestamp);
    const hasBegun = hasMoved && lane.timestamp > startMs && isAbove;
    return timestamp <= startMs && !hasBegun;
  }

  /** Judges by its sequence a message that is too old for the remembered ids to tell. */
  #wasRead(lane: Lane, { header: { seq, timestamp }, late, contested }: MessageRecord, isMissing: boolean): boolean {
    if (contested || (timestamp > this.memory.ids.forgottenMs && dateOf(lane))) return false;
    if (lane.doubt && timestamp > lane.doubt.timestamp && covers(unreadOf(lane), seq)) return false;
    // A relay's word can set a lane back and open a gap, but only a signed date shows news.
    if (lane.former?.some(([first, last, ms]) => first <= seq && seq <= last && timestamp <= ms)) return true;
    if (isMissing) return false;
    const { repeats = NOTHING } = lane;
    if (seq <= repeats.seq && timestamp <= repeats.timestamp) return true;
    const isCandidate = late || (seq === lane.seq && (lane.movedAt !== undefined || !!lane.isShared));
    return seq <= lane.seq && !isCandidate && !isNewer(lane, timestamp);
  }

  /**
   * Takes a part of a gap that no relay has given. One that `isExcused` precedes the first run, or was read, and is
   * never reported. Unless it `isNews`, it is reported only once it is final.
   */
  settle({ gap, isConfirmed, isDisputed }: Verdict, isExcused = false, isNews = true): void {
    const lane = this.get(gap.lane, gap.topic);
    const state = (): string => JSON.stringify([lane.seq, lane.gaps, lane.quiet]);
    const [before, isQuiet] = [state(), isExcused || isDeleted(gap)];
    let parts = intersect(lane.gaps, gap.first, gap.last);
    if (gap.first <= lane.seq + 1 && lane.seq < gap.last) {
      parts = add(parts, lane.seq + 1, gap.last);
      this.#moveTo(gap.lane, lane, gap.last);
      if (isExcused && lane.isFresh) lane.origin = { seq: gap.last, timestamp: 0 };
      // One relay's date must not make a new beginning look old.
      const date = isExcused || !isDisputed ? "timestamp" : "toldMs";
      if (isQuiet) lane[date] = Math.max(lane[date] ?? 0, gap.newestMs ?? 0);
    }
    for (const [first, last] of !isExcused && (isNews || isQuiet) ? minus(parts, lane.quiet) : []) {
      this.emit({ ...gap, first, last, topic: lane.topic });
    }
    if (isConfirmed) [lane.gaps, lane.quiet] = [minus(lane.gaps, parts), minus(lane.quiet, parts)];
    else if (parts.length) {
      lane.gaps = union(lane.gaps, parts).slice(-GAPS_MAX);
      this.unsettled.add(gap.lane);
      if (isQuiet) lane.quiet = union(lane.quiet, parts).slice(-GAPS_MAX);
    }
    if (state() !== before) this.save(gap.lane);
  }

  /** Reports as missing what the position has passed as if it was read. */
  reopen(name: string, ranges: readonly Range[]): void {
    const lane = this.get(name);
    for (const [first, last] of minus(intersect(ranges, 1, lane.seq), lane.gaps)) {
      lane.gaps = add(lane.gaps, first, last).slice(-GAPS_MAX);
      this.emit({ type: "gap", lane: name, first, last, reason: "missing", topic: lane.topic });
      this.save(name);
    }
  }

  /** Notes that the stream is behind a sequence. */
  rewind(name: string, seq: number): void {
    const lane = this.get(name);
    if (seq >= (lane.cursor ?? lane.seq)) return;
    lane.cursor = seq;
    expectRepeats(lane);
  }

  /** Reports it, unless the lane is so old that a relay may forget it and its sender too. */
  reportBeyond(event: SubscriberEvent & { type: "beyond" }): void {
    const dateMs = dateOf(this.find(event.lane) ?? UNREAD);
    if (!dateMs || dateMs > Math.max(this.horizonMs, this.relayHorizonMs)) this.emit(event);
  }

  /** Returns whether the application lacks the message of a head, if it exists. */
  readonly owes = ({ lane: name, latestSeq: seq, latestTimestamp: timestamp }: LaneEnd): boolean => {
    if (this.memory.senders.owns(name) === false) return false;
    const lane: Lane = this.find(name) ?? { ...UNREAD, isFresh: true };
    if (seq <= lane.seq && (!isNewer(lane, timestamp) || covers(lane.gaps, seq))) return false;
    return !(lane.isFresh && timestamp <= this.#readMs) && !this.precedesStart(lane, seq, timestamp);
  };

  /**
   * A lane without a record may have been read if it is dated up to here. A relay can sign lanes of its own and have
   * them retired, so this run's lanes count only once every witness has had the time to show what was hidden before.
   */
  get #readMs(): number {
    this.#beganAt = Math.min(this.#beganAt, this.now);
    const forgottenMs = this.now - this.#beganAt > RECENT_MS ? this.memory.retired.forgottenMs : this.#savedForgottenMs;
    return Math.min(forgottenMs, this.horizonMs, this.clockMs - RECENT_MS);
  }

  /** Retires the lanes that a horizon has passed, unless something is still asked for. */
  retireOld(horizonMs: number): void {
    this.horizonMs = horizonMs;
    for (const [name, lane] of this.lanes) {
      if (!dateOf(lane) && !(lane.quiet.length && lane.origin.seq)) lane.origin = { seq: 0, timestamp: this.clockMs };
      else if (dateOf(lane) <= horizonMs && !lane.gaps.length && !lane.doubt) this.#retire(name, lane);
    }
  }

  /** Retires the lanes that moved longest ago, if there are too many. */
  limit(lanesMax: number): void {
    for (const [name, lane] of this.lanes.size > lanesMax ? this.lanes : []) {
      if (this.lanes.size <= LANES_KEPT_SHARE * lanesMax) return;
      this.#retire(name, lane);
    }
  }

  #retire(name: string, lane: Lane): void {
    this.lanes.delete(name);
    this.memory.retired.add(name, lane);
  }
}

/** Returns the sequences of its doubt whose newer message is new even if its id is forgotten. */
export function unreadOf({ doubt }: Lane): readonly Range[] {
  return doubt ? minus([[1, doubt.unreadTo]], doubt.found) : [];
}

/** Returns its doubt as it is once a message has been read. */
export function doubtAfter({ doubt }: LanePosition, seq: number, timestamp: number): Doubt | undefined {
  if (!doubt || timestamp <= doubt.timestamp) return doubt;
  // A new first message shows that all of the doubt is about another lane than was read. What was found is of that
  // lane only if none of it is older.
  const isAnew = !doubt.found.length || (seq === 1 && doubt.foundMs < timestamp);
  return {
    ...doubt,
    unreadTo: seq === 1 ? doubt.seq : doubt.unreadTo,
    found: add(isAnew ? [] : doubt.found, seq, seq).slice(0, GAPS_MAX),
    foundMs: Math.min(isAnew ? Number.MAX_SAFE_INTEGER : doubt.foundMs, timestamp),
  };
}

/** Returns the sequence behind which the next stream begins, and the timestamp to name with it, or 0. */
export function resumeAfter(lane: Lane): Mark {
  const { seq, cursor, isShared } = lane;
  // An undated start may be false, and only a date lets the next relay show that.
  const timestamp = lane.origin.seq ? dateOf(lane) : lane.timestamp;
  const after = Math.min(endOf(lane), Math.max(0, isShared ? seq - 1 : seq)); // a shared slot may have more
  return cursor === undefined ? { seq: after, timestamp } : { seq: Math.min(after, cursor), timestamp: 0 };
}

/** Returns its sequence without a gap at the end, whose messages may not even exist yet. */
export function endOf({ seq, gaps }: Lane): number {
  const last = gaps.at(-1);
  return last?.[1] === seq ? last[0] - 1 : seq;
}

/** Returns whether the stream was set back, and has yet to show that the end is as it was read. */
function isUnconfirmed(lane: Lane): boolean {
  return (lane.cursor ?? Infinity) < endOf(lane);
}

/** Returns false if its newest message may follow other messages than were read. */
function isContinuedBy(lane: Lane, seq: number): boolean {
  return seq > endOf(lane) && !lane.isBackdated && !isUnconfirmed(lane);
}

function isNewer(lane: Lane, timestamp: number): boolean {
  return dateOf(lane) > 0 && dateOf(lane) < timestamp;
}

function expectRepeats(lane: Lane): void {
  lane.repeats = { seq: Math.max(lane.repeats?.seq ?? 0, lane.seq), timestamp: lane.timestamp };
}

function gapAt({ header: { namespaceId, seq }, topic }: MessageRecord, reason: string): Gap {
  return { type: "gap", lane: namespaceId, first: seq, last: seq, reason, topic: topic.name };
}
