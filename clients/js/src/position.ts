/**
 * What a subscriber has delivered, by lane. There is no I/O here.
 *
 * It decides nothing: it applies the items of a `LaneTable` as the application takes them. Senders come and go, so a
 * lane is retired once its newest message is at or before the horizon that a relay names, and it has no open gap.
 */

import { RecentIds } from "./handled.js";
import { array, hex, integer, type JsonObject, rangesOf, string } from "./json.js";
import { intersect, type Range, subtract } from "./ranges.js";
import type { LanePosition, Progress } from "./reader/actions.js";
import { doubtAfter, GAPS_MAX, type Lane, LANES_KEPT_SHARE, type Memory, UNREAD } from "./reader/lanes.js";
import { dateOf, RetiredLanes } from "./reader/retired.js";
import type { MessageRecord } from "./records.js";

/** The limit on lanes is the relay's, within these bounds. */
const LANES_LIMIT_MIN = 100_000;
export const LANES_LIMIT_MAX = 2 ** 23;
export const IDS_MAX = 65_536;
/** Ids of handled messages in a snapshot. An older one is repeated if its sequence is signed again. */
export const HANDLED_MAX = 16_384;
const CANDIDATES_MAX = 16;
/** A run leaves one pack open at most, and a start with the last records one in each topic. Beyond this they repeat. */
const OPEN_PACKS_MAX = 4096;

interface SavedLane extends LanePosition {
  /** The content ids delivered at `seq`, in the topic's own namespace, where several keys write. */
  readonly candidates: readonly string[];
}

/** What a position needs of a message. */
export type Passed = Pick<MessageRecord, "topic" | "contested"> & {
  readonly header: Pick<MessageRecord["header"], "namespaceId" | "seq" | "timestamp" | "contentId">;
};

export class Position {
  /** The lane that moved last is last. */
  readonly lanes = new Map<string, SavedLane>();
  /** The lanes that moved since the caller last cleared this. */
  readonly changed = new Set<string>();
  readonly handled = new RecentIds(HANDLED_MAX);
  readonly contested = new RecentIds(IDS_MAX);
  /** The packs that are handled in part, by content id, each with the index at which to go on. */
  openPacks = new Map<string, number>();

  /** After a start with the last messages or at a time, where a relay starts lanes that are not named; else 0. */
  since = 0;
  /** Of the last progress that was handled; 0 before there is any. */
  completeMs = 0;
  horizonMs = 0;
  /** What is dated up to here had expired before the reader first came. */
  passedMs = 0;
  /** What is dated up to here precedes the start, until its lane has a later message. */
  startMs = 0;
  /** A hash of the patterns that `horizonMs` applies to. */
  scope = 0;
  /** Counts the lanes that were retired or dropped. */
  dropped = 0;
  lanesMax = LANES_LIMIT_MAX;

  constructor(readonly retired = new RetiredLanes()) {}

  of(lane: string): SavedLane {
    return this.lanes.get(lane) ?? { ...UNREAD, candidates: [] };
  }

  /** Returns the lanes that a reader begins with. */
  forReader(): [string, Lane][] {
    return [...this.lanes].map(([name, { candidates, ...lane }]) => [name, { ...lane, isShared: !!candidates.length }]);
  }

  /** Returns a copy of what is remembered, for a reader. */
  memory(): Pick<Memory, "ids" | "contested" | "retired"> {
    const [ids, contested] = [new RecentIds(IDS_MAX), new RecentIds(IDS_MAX)];
    ids.restore(this.handled.last(HANDLED_MAX).join(""));
    contested.restore(this.contested.last(IDS_MAX).join(""));
    for (const { candidates } of this.lanes.values()) for (const contentId of candidates) ids.add({ contentId });
    // A store does not say which ids it lacks.
    ids.forgottenMs = Math.max(this.retired.newestMs, this.newestMs);
    return { ids, contested, retired: new RetiredLanes().restore(this.retired.toJSON()) };
  }

  update(name: string, changes: Partial<SavedLane>): void {
    const before = this.of(name);
    const lane = { ...before, ...(changes.seq !== before.seq && { candidates: [] }), ...changes };
    if (!lane.gaps.length && !lane.doubt) lane.topic = undefined;
    if (lane.quiet.length) lane.quiet = lane.quiet.flatMap((each) => intersect(lane.gaps, ...each));
    this.lanes.delete(name);
    this.lanes.set(name, lane);
    this.changed.add(name);
    this.#trim();
  }

  /** Moves to a record of a pack, whose lane stays before it; with an infinite index, past the message. */
  passTo(message: Passed, index: number): void {
    if (index === Infinity) this.pass(message);
    else this.open(message.header.contentId, index);
  }

  open(packId: string, index: number): void {
    const { openPacks } = this;
    if (openPacks.set(packId, index).size > OPEN_PACKS_MAX) openPacks.delete(openPacks.keys().next().value ?? "");
  }

  /** Moves past a message, or takes it out of its gap. */
  pass({ header, topic, contested }: Passed): void {
    this.openPacks.delete(header.contentId);
    if (contested) return void this.contested.add(header);
    const { namespaceId: name, seq, contentId } = header;
    const lane = this.of(name);
    const isCandidate = name === topic.namespace && seq >= lane.seq;
    this.handled.add(header);
    this.update(name, {
      seq: Math.max(seq, lane.seq),
      timestamp: Math.min(Math.max(lane.timestamp, header.timestamp), Number.MAX_SAFE_INTEGER),
      gaps: subtract(lane.gaps, seq).slice(-GAPS_MAX),
      doubt: doubtAfter(lane, seq, header.timestamp),
      ...(isCandidate && {
        candidates: [...(seq > lane.seq ? [] : lane.candidates), contentId].slice(-CANDIDATES_MAX),
      }),
    });
  }

  /** Takes the hash of the patterns. The horizon is reset if they differ, since a new one's topics are unread. */
  setScope(scope: number): void {
    if (scope !== this.scope) [this.scope, this.horizonMs] = [scope, 0];
  }

  /** Takes the relay's limit. Beyond it the lanes that moved longest ago are dropped, and may be repeated. */
  limit(positionsMax: number): void {
    this.lanesMax = Math.min(Math.max(positionsMax, LANES_LIMIT_MIN), LANES_LIMIT_MAX);
    this.#trim();
  }

  /** Retires the lanes behind the horizon. */
  advance({ completeMs, horizonMs }: Progress): void {
    this.completeMs = completeMs;
    if (!horizonMs) return;
    this.horizonMs = horizonMs;
    if (this.since <= horizonMs) this.since = 0;
    for (const [name, lane] of this.lanes) {
      if (!dateOf(lane) && !(lane.quiet.length && lane.origin.seq)) {
        this.lanes.set(name, { ...lane, origin: { seq: 0, timestamp: completeMs } });
        this.changed.add(name);
      } else if (dateOf(lane) <= horizonMs && !lane.gaps.length && !lane.doubt) this.#drop(name, lane);
    }
  }

  /** The newest timestamp of any lane. */
  get newestMs(): number {
    let found = 0;
    for (const { timestamp } of this.lanes.values()) found = Math.max(found, timestamp);
    return found;
  }

  /** Returns a lane as JSON. */
  row(name: string): unknown[] {
    const {
      seq,
      timestamp,
      gaps,
      quiet,
      doubt,
      former = [],
      toldMs = 0,
      candidates,
      origin,
      topic = "",
    } = this.of(name);
    const dates = origin.seq ? [origin.timestamp, 0] : [0, origin.timestamp];
    const doubted = doubt ? [doubt.seq, doubt.timestamp, doubt.unreadTo, doubt.foundMs, ...doubt.found.flat()] : [];
    const sought = doubt || toldMs || former.length || quiet.length ? [quiet, [toldMs, ...former], ...doubted] : [];
    const rest = [origin.seq, ...dates, topic, ...sought];
    return [name, seq, timestamp, gaps, candidates, ...(rest.some(Boolean) ? rest : [])];
  }

  /** Returns what belongs to no lane as JSON. */
  get times(): Record<string, number> {
    const { since, completeMs, horizonMs, passedMs, startMs, scope } = this;
    return { since, completeMs, horizonMs, passedMs, startMs, scope };
  }

  restoreTimes(saved: JsonObject): void {
    for (const name of Object.keys(this.times)) Object.assign(this, { [name]: integer(saved[name]) });
  }

  restore(row: unknown): void {
    const [name, seq, timestamp, gaps, candidates, ...rest] = array(row);
    const [startSeq = 0, startMs = 0, noticedMs = 0, topic = "", quiet = [], ...doubt] = rest;
    const [toldMs = 0, ...former] = Array.isArray(doubt[0]) ? array(doubt.shift()) : [];
    // What a doubt does not call read counts as unread: a repeat is better than a loss.
    const [doubtSeq = 0, doubtMs = 0, unreadTo = doubtSeq, foundMs = 0, ...ends] = doubt.map((each) => integer(each));
    const found = rangesOf(ends.flatMap((_, at) => (at % 2 ? [] : [ends.slice(at, at + 2)])));
    this.update(hex(name, 20), {
      seq: integer(seq),
      timestamp: integer(timestamp),
      gaps: rangesOf(gaps),
      quiet: rangesOf(quiet),
      doubt: doubtSeq ? { seq: doubtSeq, timestamp: doubtMs, unreadTo, found, foundMs } : undefined,
      former: former.map((each) => array(each).map((x) => integer(x)) as [...Range, number]),
      toldMs: integer(toldMs),
      candidates: array(candidates).map((id) => hex(id, 32)),
      origin: { seq: integer(startSeq), timestamp: integer(startMs) || integer(noticedMs) },
      topic: string(topic) || undefined,
    });
  }

  #trim(): void {
    for (const name of this.lanes.size > this.lanesMax ? this.lanes.keys() : []) {
      if (this.lanes.size <= LANES_KEPT_SHARE * this.lanesMax) return;
      this.#drop(name);
    }
  }

  #drop(name: string, end?: LanePosition): void {
    this.lanes.delete(name);
    this.changed.delete(name);
    this.retired.add(name, end);
    this.dropped++;
  }
}
