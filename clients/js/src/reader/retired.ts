/**
 * Where the lanes ended that a relay's horizon has passed. There is no I/O here.
 *
 * The horizon is only a relay's word, and a reader that forgot a lane could not see a hole before its next message. So
 * the last ones are remembered. Beyond that only a time remains, up to which an unknown lane may have been read.
 */

import { array, integer } from "../json.js";
import type { LanePosition } from "./actions.js";

const RETIRED_MAX = 8192;
const KEY_DIGITS = 16;

export type RetiredEnd = readonly [seq: number, dateMs: number, originSeq: number];

/** Returns the time by which a lane is retired; 0 if it has none yet. */
export function dateOf({ timestamp, origin }: LanePosition): number {
  return timestamp || origin.timestamp;
}

export class RetiredLanes {
  /** The newest date of a lane that is no longer remembered. */
  forgottenMs = 0;
  readonly #ends = new Map<string, RetiredEnd>();

  constructor(private readonly countMax = RETIRED_MAX) {}

  /** The newest date of any lane that was retired. */
  get newestMs(): number {
    return Math.max(this.forgottenMs, ...[...this.#ends.values()].map(([, dateMs]) => dateMs));
  }

  get(name: string): RetiredEnd | undefined {
    return this.#ends.get(name.slice(-KEY_DIGITS));
  }

  /** Remembers the end of a lane. Without one, or with an open gap or a doubt, it is read from its beginning when it is next met. */
  add(name: string, lane?: LanePosition): void {
    const key = name.slice(-KEY_DIGITS);
    this.#ends.delete(key);
    if (lane?.seq && !lane.gaps.length && !lane.doubt) this.#ends.set(key, [lane.seq, dateOf(lane), lane.origin.seq]);
    if (this.#ends.size <= this.countMax) return;
    const [[oldest, [, dateMs]] = ["", [0, 0]]] = this.#ends;
    this.#ends.delete(oldest);
    this.forgottenMs = Math.max(this.forgottenMs, dateMs);
  }

  toJSON(): unknown[] {
    return [this.forgottenMs, ...[...this.#ends].map((row) => row.flat())];
  }

  restore(saved: unknown): this {
    const [forgottenMs, ...rows] = array(saved);
    this.forgottenMs = integer(forgottenMs);
    for (const [key, seq, dateMs, originSeq] of rows.map(array)) {
      this.#ends.set(String(key), [integer(seq), integer(dateMs), integer(originSeq)]);
    }
    return this;
  }
}
