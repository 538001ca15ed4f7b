/** The heads of one witness that a subscriber has not reached. There is no I/O here. */

import type { LaneEnd } from "./gateway.js";

const LANES_MAX = 65_536;

export interface Claim {
  /** The oldest head that is still owed; a lane that keeps changing would otherwise never be overdue. */
  readonly head: LaneEnd;
  newest: LaneEnd;
  /** How many audits have found it owed. */
  audits: number;
  /** The time of the reader's relay by which it should have the message; 0 if unknown. */
  dueMs: number;
}

export class Claims {
  readonly lanes = new Map<string, Claim>();
  /** Heads that the witness has failed to prove since one last brought a message. */
  unproven = 0;
  /** Behind this, the witness lists only what has changed; `at` is by `performance.now`. */
  cursor: { readonly text: string; readonly at: number } | undefined;
  /** Whether heads were discarded since the witness last began to list them all. */
  lossy = false;

  constructor(private readonly isOwed: (head: LaneEnd) => boolean) {}

  add(head: LaneEnd): void {
    if (!this.isOwed(head)) return;
    const known = this.lanes.get(head.lane);
    if (known) known.newest = head;
    else if (this.lanes.size < LANES_MAX) this.lanes.set(head.lane, { head, newest: head, audits: 0, dueMs: 0 });
    else [this.cursor, this.lossy] = [undefined, true];
  }

  /** Notes that all heads up to a cursor have been added. */
  listed(text: string, at: number): void {
    if (!this.lossy) this.cursor = { text, at };
  }

  /** Ends a claim; a newer head of its lane takes its place. */
  settle({ head, newest }: Claim): void {
    this.lanes.delete(head.lane);
    if (newest.latestSeq !== head.latestSeq || newest.latestTimestamp !== head.latestTimestamp) this.add(newest);
  }

  /** Returns the claims that are still owed, and ends the others. */
  owed(): Claim[] {
    for (const claim of [...this.lanes.values()]) if (!this.isOwed(claim.head)) this.settle(claim);
    return [...this.lanes.values()];
  }

  discard(): void {
    this.lanes.clear();
    [this.cursor, this.lossy, this.unproven] = [undefined, true, 0];
  }
}
