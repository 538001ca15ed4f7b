/**
 * What a subscriber has delivered, by lane. There is no I/O here.
 *
 * Senders come and go, so a lane is dropped once its newest message is at or before the horizon that a relay names,
 * and it has no open gap. A lane that is not here is read from its oldest stored message. So forgetting may repeat a
 * message and never skips one; time only decides what is kept and what is reported.
 */

import { type Gap, isDeleted } from "./events.js";
import { RecentIds } from "./handled.js";
import type { Header } from "./header.js";
import { array, hex, integer, type JsonObject, string } from "./json.js";
import { add, covers, intersect, type Range, subtract } from "./ranges.js";
import type { MessageRecord } from "./records.js";

/** The limit on lanes is the relay's, within these bounds. Every relay takes the lower one for a pattern. */
const LANES_LIMIT_MIN = 100_000;
export const LANES_LIMIT_MAX = 2 ** 23;
/** What stays of a position that exceeds its limit; finding the oldest lane again each time would be slow. */
const LANES_KEPT_SHARE = 0.99;
/** Open gaps of one lane; beyond this the oldest are no longer asked for. */
const GAPS_MAX = 1024;
export const IDS_MAX = 65_536;
const CANDIDATES_MAX = 16;
/** How far a message's date may be from a relay's clock: its sender's clock may differ, and so may another relay's. */
export const CLOCKS_APART_MS = 60_000;

/** The last message of a lane that a subscription's start skips. */
export interface LaneStart {
  readonly seq: number;
  readonly timestamp: number;
}

export interface LanePosition {
  /** Everything up to here was delivered or is a gap. */
  readonly seq: number;
  /** The newest timestamp up to `seq`, by which a relay notices sequences that were signed again. */
  readonly timestamp: number;
  readonly gaps: readonly Range[];
  /** The parts of `gaps` that are asked for only for a while, and are not reported (again). */
  readonly quiet: readonly Range[];
  /** The highest sequence that came as a message. It is not saved. */
  readonly takenSeq: number;
  /** The content ids delivered at `seq`, in the topic's own namespace, where several keys write. */
  readonly candidates: readonly string[];
  /** Up to where the start has skipped the lane. */
  readonly start?: LaneStart;
  /** Without a timestamp, the time of the first progress after the lane moved. It only decides when it is dropped. */
  readonly noticedMs?: number;
  /** The name of its topic, while it has gaps. */
  readonly topic?: string | undefined;
  /** Whether a relay has called its open gaps evicted. It is not saved. */
  readonly evicted?: boolean;
}

/** A gap, with what the search at the other relays has found. */
export interface JudgedGap extends Gap {
  /** A relay has called it evicted. */
  readonly evicted?: boolean;
  /** It is not reported. */
  readonly silent?: boolean;
  /** Not every relay has confirmed it, so it stays open quietly where it would end. */
  readonly unconfirmed?: boolean;
  /** Its `newestMs` lies in the future. As the lane's timestamp, it would hide newer messages of these sequences. */
  readonly undated?: boolean;
}

/** All that the relay had stored by `completeMs` came before this. Times are the relay's. */
export interface Progress {
  readonly type: "progress";
  readonly completeMs: number;
  /** What is dated up to here has long expired; 0 if the relay cannot tell. */
  readonly horizonMs: number;
}

const UNREAD: LanePosition = { seq: 0, timestamp: 0, gaps: [], quiet: [], takenSeq: 0, candidates: [] };

export class Position {
  /** The lane that moved last is last. */
  readonly lanes = new Map<string, LanePosition>();
  /** The lanes that have gaps. */
  readonly incomplete = new Set<string>();
  /** The lanes that moved since the caller last cleared this. */
  readonly changed = new Set<string>();
  /** A message that is out of order may come from the stream and from a query. */
  readonly handled = new RecentIds(IDS_MAX);
  /** The messages of sequences that were signed twice. Relays send them on every connection until they expire. */
  readonly contested = new RecentIds(IDS_MAX);

  /** After a start with the last messages or at a time, where a relay starts lanes that are not named; else 0. */
  since = 0;
  /** Of the last progress that was handled; 0 before there is any. */
  completeMs = 0;
  horizonMs = 0;
  /** The clock of the stream's relay when the stream began; 0 if it does not say. */
  beganMs = 0;
  /** What is dated up to here had expired before the reader first came. */
  passedMs = 0;
  /** After a start other than "earliest", what is dated up to here is not owed in a lane that the start did not name. */
  startMs = 0;
  /** A hash of the patterns that `horizonMs` applies to. */
  scope = 0;
  /** Counts the lanes that were dropped. */
  dropped = 0;
  #lanesMax = LANES_LIMIT_MAX;
  /** Up to here, messages may have been passed whose ids are not in `handled`: by an earlier run, or by the start. */
  #unlistedMs = 0;
  /** The newest timestamp of the lanes that were dropped for lack of room. */
  #trimmedMs = 0;

  /** In a lane that is not here, a message that is dated later and is not in `handled` is certainly unread. */
  get skippedMs(): number {
    return Math.max(this.#forgottenMs, this.#trimmedMs, this.startMs, this.since - 1);
  }

  /** The horizon is a relay's word, so it counts only for the times of which the ids cannot say what was read. */
  get #forgottenMs(): number {
    return Math.min(this.horizonMs, this.handled.isFull ? Infinity : this.#unlistedMs);
  }

  /**
   * Whether a lane that is not here begins with the first that the relay sends. An earlier relay lists only so many
   * lanes when it starts, and a stream may still have its place in a lane that was dropped here.
   */
  get startsAfresh(): boolean {
    return this.since > 0 || this.dropped > 0;
  }

  of(lane: string): LanePosition {
    return this.lanes.get(lane) ?? UNREAD;
  }

  /** Returns the sequence behind which a stream starts: one early if more candidates may follow. */
  resumeAfter(lane: string): number {
    const { seq, candidates } = this.of(lane);
    return candidates.length ? seq - 1 : seq;
  }

  update(name: string, changes: Partial<LanePosition>): void {
    const lane = { ...this.of(name), noticedMs: 0, ...changes };
    if (!lane.gaps.length) [lane.topic, lane.evicted] = [undefined, false];
    if (lane.gaps.length > GAPS_MAX) lane.gaps = lane.gaps.slice(-GAPS_MAX);
    if (lane.quiet.length) lane.quiet = lane.quiet.flatMap((each) => intersect(lane.gaps, ...each)).slice(-GAPS_MAX);
    this.#forget(name);
    this.lanes.set(name, lane);
    this.changed.add(name);
    if (lane.gaps.length) this.incomplete.add(name);
    this.#trim();
  }

  /** Takes the hash of the patterns. The horizon is reset if they differ, since a new one's topics are unread. */
  setScope(scope: number): void {
    if (scope !== this.scope) [this.scope, this.horizonMs] = [scope, 0];
  }

  /** Takes the relay's limit. Beyond it the lanes that moved longest ago are dropped, and may be repeated. */
  limit(positionsMax: number): void {
    this.#lanesMax = Math.min(Math.max(positionsMax, LANES_LIMIT_MIN), LANES_LIMIT_MAX);
    this.#trim();
  }

  /** Drops the lanes behind the horizon; returns whether some of them stay because of their gaps. */
  advance({ completeMs, horizonMs }: Progress): boolean {
    this.completeMs = completeMs;
    if (!horizonMs) return false;
    this.horizonMs = horizonMs;
    if (this.since <= horizonMs) this.since = 0;
    let open = false;
    for (const [name, lane] of this.lanes) {
      if (!lane.timestamp && !lane.noticedMs) {
        this.lanes.set(name, { ...lane, noticedMs: completeMs });
        this.changed.add(name);
      } else if (this.isBehind(name)) {
        if (lane.gaps.length) open = true;
        else this.#drop(name);
      }
    }
    return open;
  }

  /** Returns whether a lane is here, and its newest message is at or before a horizon. */
  isBehind(name: string, horizonMs = this.horizonMs): boolean {
    const { timestamp, noticedMs = 0 } = this.of(name);
    const dateMs = timestamp || noticedMs;
    return dateMs > 0 && dateMs <= horizonMs;
  }

  /** Returns whether a deleted range may be of a lane that was read and dropped. */
  hasPassed({ newestMs = 0 }: Gap): boolean {
    return newestMs > 0 && newestMs <= (this.dropped ? this.horizonMs : this.#forgottenMs);
  }

  /** Returns whether a deleted range is too old to report. A relay's dates do not overrule a delivered message. */
  isOld({ lane, newestMs = 0 }: Gap): boolean {
    return !this.of(lane).takenSeq && newestMs > 0 && newestMs <= Math.max(this.horizonMs, this.passedMs);
  }

  /** The newest timestamp of any lane. */
  get newestMs(): number {
    let found = 0;
    for (const { timestamp } of this.lanes.values()) found = Math.max(found, timestamp);
    return found;
  }

  /** Skips a lane up to where the subscription starts. If the relay gives no timestamp, `since` bounds it. */
  begin(name: string, { seq, timestamp }: LaneStart, since = 0): void {
    const start = { seq, timestamp: timestamp || Math.max(0, since - 1) };
    if (seq > this.of(name).seq) this.update(name, { seq, timestamp, start });
  }

  /** Notes that the lanes here were passed without remembering the ids of all their messages. */
  noteUnlisted(): void {
    this.#unlistedMs = Math.max(this.#unlistedMs, this.horizonMs, this.newestMs);
  }

  /** Returns whether a content of a slot that was signed twice is to be delivered. No lane moves. */
  takeContested({ header, payload }: MessageRecord): boolean {
    const { seq = 0, timestamp = 0 } = this.of(header.namespaceId).start ?? {};
    // The relay sends it again when it has the payload.
    if (!payload || !this.contested.add(header)) return false;
    return (header.seq > seq || header.timestamp > timestamp) && this.handled.add(header);
  }

  /** Moves up to a message; returns the gap before it, if the relay has not announced one. */
  approach(record: MessageRecord): Gap[] {
    const { header, late } = record;
    const { namespaceId: lane, seq } = header;
    this.#enter(lane, seq, header.timestamp);
    if (!late) {
      const { seq: reached, timestamp, candidates } = this.of(lane);
      // Time does not run backwards in a lane, so it has begun again.
      const rival = seq === reached && candidates.length > 0;
      if (timestamp && header.timestamp > timestamp && !rival) this.rewind(lane, seq - 1);
    }
    const from = this.of(lane).seq + 1;
    return seq <= from ? [] : this.pass({ ...gapAt(record, "missing"), first: from, last: seq - 1 });
  }

  /** Moves past a message that has its payload; returns false for a repeat. */
  take({ topic, header, late, expiresMs }: MessageRecord): boolean {
    const { namespaceId, seq, contentId } = header;
    const lane = this.of(namespaceId);
    const candidate = seq === lane.seq && lane.candidates.length > 0;
    const expected = seq > lane.seq || covers(lane.gaps, seq) || late || candidate;
    if (!expected || lane.candidates.includes(contentId)) return false;

    const next = seq === lane.seq + 1;
    const shared = namespaceId === topic.namespace && (next || candidate);
    const earlier = next ? [] : lane.candidates;
    this.update(namespaceId, {
      seq: Math.max(seq, lane.seq),
      takenSeq: Math.max(seq, lane.takenSeq),
      timestamp: newest(lane, header),
      gaps: subtract(lane.gaps, seq),
      candidates: shared ? [...earlier, contentId].slice(-CANDIDATES_MAX) : earlier,
    });
    // A relay's archive sends a dropped lane again. A stored message has not expired so early.
    // The last progress may be of a relay whose clock was ahead, so that alone does not decide.
    const archived = expiresMs <= Math.min(this.completeMs, this.beganMs);
    if (!late && header.timestamp <= this.#forgottenMs && archived) return false;
    if (covers(lane.quiet, seq) && header.timestamp <= this.skippedMs) return false;
    return this.handled.add(header) && !this.contested.has(header);
  }

  /** Moves past a message that cannot be verified; returns the gap to report. */
  skip(record: MessageRecord): Gap[] {
    return this.take(record) ? [gapAt(record, "unverifiable")] : [];
  }

  /** Records a message whose payload the relay cannot give yet as a gap. */
  postpone(record: MessageRecord): Gap[] {
    const { header, late } = record;
    const { namespaceId, seq } = header;
    const lane = this.of(namespaceId);
    const rival = late && seq <= lane.seq && !covers(lane.gaps, seq) && !this.handled.has(header);
    if (seq !== lane.seq + 1 && !rival) return [];
    this.update(namespaceId, { timestamp: newest(lane, header), gaps: add(lane.gaps, seq, seq) });
    return this.pass(gapAt(record, "coming"));
  }

  /** Moves past a gap; returns the parts of it that have not been delivered. */
  pass({ evicted, silent, unconfirmed, undated, ...gap }: JudgedGap): Gap[] {
    if (gap.reason === "displaced") return [gap];
    const { newestMs = 0 } = gap;
    const unreported = !!silent || this.isOld(gap);
    this.#enter(gap.lane, gap.first, 0);
    const lane = this.of(gap.lane);
    const ahead = gap.last > lane.seq;
    const gaps = ahead ? add(lane.gaps, lane.seq + 1, gap.last) : lane.gaps;
    const final = unreported || isDeleted(gap);
    const topic = gap.topic ?? lane.topic;
    this.update(gap.lane, {
      topic,
      evicted: !!evicted || !!lane.evicted,
      seq: Math.max(lane.seq, gap.last),
      timestamp: Math.max(lane.timestamp, ahead && !undated ? newestMs : 0),
      gaps: final && !unconfirmed ? subtract(gaps, gap.first, gap.last) : gaps,
      quiet: final && unconfirmed ? add(lane.quiet, gap.first, gap.last) : lane.quiet,
      candidates: ahead ? [] : lane.candidates,
    });
    if (unreported) return [];
    const from = ahead && !final ? Math.min(gap.first, lane.seq + 1) : gap.first;
    const parts = lane.quiet.reduce<Range[]>((rest, each) => subtract(rest, ...each), intersect(gaps, from, gap.last));
    return parts.map(([first, last]) => ({ ...gap, first, last, topic }));
  }

  /** Forgets what lies above a sequence, because it was signed again. */
  rewind(name: string, seq: number): void {
    const lane = this.of(name);
    if (seq < lane.seq) this.update(name, { seq, gaps: intersect(lane.gaps, 1, seq), candidates: [] });
  }

  /** Returns a lane as JSON. */
  row(name: string): unknown[] {
    const { seq, timestamp, gaps, quiet, candidates, start, noticedMs = 0, topic = "" } = this.of(name);
    const rest = [start?.seq ?? 0, start?.timestamp ?? 0, noticedMs, topic, ...(quiet.length ? [quiet] : [])];
    return [name, seq, timestamp, gaps, candidates, ...(rest.some(Boolean) ? rest : [])];
  }

  /** Returns what belongs to no lane as JSON. */
  get times(): Record<string, number> {
    const { since, completeMs, horizonMs, passedMs, startMs, scope } = this;
    return { since, completeMs, horizonMs, passedMs, startMs, scope };
  }

  restoreTimes(saved: JsonObject): void {
    for (const name of Object.keys(this.times)) Object.assign(this, { [name]: integer(saved[name] ?? 0) });
  }

  restore(row: unknown): void {
    const [name, seq, timestamp, gaps, candidates, ...rest] = array(row);
    const [startSeq = 0, startMs = 0, noticedMs = 0, topic = "", quiet = []] = rest;
    // A lane that only the start or an old gap has moved is dated before the reader came.
    const wasRead = integer(seq) > integer(startSeq) && integer(timestamp) > this.passedMs;
    this.update(hex(name, 20), {
      seq: integer(seq),
      takenSeq: wasRead ? integer(seq) : 0,
      timestamp: integer(timestamp),
      gaps: rangesOf(gaps),
      quiet: rangesOf(quiet),
      candidates: array(candidates).map((id) => hex(id, 32)),
      ...(startSeq !== 0 && { start: { seq: integer(startSeq), timestamp: integer(startMs) } }),
      noticedMs: integer(noticedMs),
      topic: string(topic) || undefined,
    });
  }

  #enter(name: string, first: number, timestamp: number): void {
    if (this.startsAfresh && !this.lanes.has(name)) this.begin(name, { seq: first - 1, timestamp });
  }

  #trim(): void {
    if (this.lanes.size <= this.#lanesMax) return;
    for (const name of this.lanes.keys()) {
      if (this.lanes.size <= LANES_KEPT_SHARE * this.#lanesMax) return;
      this.#trimmedMs = Math.max(this.#trimmedMs, this.of(name).timestamp);
      this.#drop(name);
    }
  }

  #drop(name: string): void {
    this.#forget(name);
    this.dropped++;
  }

  #forget(name: string): void {
    this.lanes.delete(name);
    this.incomplete.delete(name);
    this.changed.delete(name);
  }
}

function rangesOf(value: unknown): Range[] {
  return array(value)
    .map(array)
    .map(([first, last]) => [integer(first), integer(last)]);
}

function gapAt({ header: { namespaceId, seq }, topic }: MessageRecord, reason: string): Gap {
  return { type: "gap", lane: namespaceId, first: seq, last: seq, reason, topic: topic.name };
}

function newest(lane: LanePosition, header: Header): number {
  return Math.min(Math.max(lane.timestamp, header.timestamp), Number.MAX_SAFE_INTEGER);
}
