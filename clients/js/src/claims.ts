/** The heads of one witness that a reader has not reached. There is no I/O here. */

import type { LaneEnd } from "./gateway.js";

const LANES_MAX = 65_536;
/** Consecutive heads without a message, after which a witness is ignored for a turn. */
const UNPROVEN_MAX = 4;

export interface Claim {
  /** The oldest head that is still owed; a lane that keeps changing would otherwise never be overdue. */
  readonly head: LaneEnd;
  since: number;
  newest: LaneEnd;
  newestSince: number;
  /** Since when the lane has had a claim; the heads between those two are not kept. */
  behindSince: number;
  /** The reader's own relay says that it has the message too. */
  isHeld?: boolean;
  /** The highest sequence of the lane that the stream has brought since the head came. */
  reachedSeq?: number;
  /** When the stream was last seen in a backlog that precedes the head. */
  deferredAt?: number;
}

const differ = (x: LaneEnd, y: LaneEnd): boolean =>
  x.latestSeq !== y.latestSeq || x.latestTimestamp !== y.latestTimestamp;

export class Claims {
  readonly lanes = new Map<string, Claim>();
  /** Heads that the witness has failed to prove since one last brought a message. */
  unproven = 0;
  /** Behind this, the witness lists only what has changed; `at` is by `performance.now`. */
  cursor: { readonly text: string; readonly at: number } | undefined;
  /** Whether heads were discarded since the witness last began to list them all. */
  lossy = false;
  ignoredUntil = -Infinity;

  constructor(
    private readonly isOwed: (head: LaneEnd) => boolean,
    private readonly now = (): number => performance.now(),
  ) {}

  add(head: LaneEnd): void {
    if (!this.isOwed(head)) return;
    const [known, since] = [this.lanes.get(head.lane), this.now()];
    if (known) {
      if (differ(head, known.newest)) [known.newest, known.newestSince] = [head, since];
    } else if (this.lanes.size >= LANES_MAX || since < this.ignoredUntil) [this.cursor, this.lossy] = [undefined, true];
    else this.lanes.set(head.lane, { head, since, newest: head, newestSince: since, behindSince: since });
  }

  /** Notes that all heads up to a cursor have been added. */
  listed(text: string, at: number): void {
    if (!this.lossy) this.cursor = { text, at };
  }

  /** Ends a claim; a newer head of its lane follows, with the time that it has waited. */
  settle({ head, newest, newestSince, behindSince, deferredAt }: Claim): void {
    if (!this.lanes.delete(head.lane) || !differ(head, newest)) return;
    this.add(newest);
    const later = this.lanes.get(head.lane);
    if (later) Object.assign(later, { since: newestSince, newestSince, behindSince, deferredAt });
  }

  /** Ends the claims that were met; returns those of at least this age, the newest first. */
  unmet(ageMs: number): Claim[] {
    for (const claim of [...this.lanes.values()]) if (!this.isOwed(claim.head)) this.settle(claim);
    const aged = [...this.lanes.values()].filter(({ since }) => this.now() - since >= ageMs);
    return aged.sort((x, y) => y.head.latestTimestamp - x.head.latestTimestamp);
  }

  /** Notes whether the witness has shown the message of a head; undefined if it has not answered. */
  answered(claim: Claim, shows: boolean | undefined, turnMs: number): void {
    // After a failure the head stays: an honest witness does not repeat one that is unchanged.
    if (shows === false) this.settle(claim);
    this.unproven = shows ? 0 : this.unproven + 1;
    if (this.unproven < UNPROVEN_MAX) return;
    this.discard();
    this.ignoredUntil = this.now() + (shows === false ? turnMs : 0);
  }

  discard(): void {
    this.lanes.clear();
    [this.cursor, this.lossy, this.unproven] = [undefined, true, 0];
  }
}
