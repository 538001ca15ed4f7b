/** `Queued`: a record from its `send` or `publish` until its outcome. */

import type { Draft } from "./blob/write.js";
import type { Verdict } from "./gateway.js";

export class Queued implements Draft {
  readonly payload: Uint8Array;
  readonly cell: Uint8Array;
  readonly delayMs: number;
  /** Set while its publisher owes the application its outcome: whether a call waits for that. */
  isAwaited: boolean | undefined;
  /** Set if it has failed in the queue, because a message before it has used up a budget. */
  refusal: Verdict | undefined;

  constructor(
    { payload, cell, delayMs }: Draft,
    /** Its place in a queue; 0 for one of a saved outbox. */
    readonly number = 0,
  ) {
    this.payload = payload;
    this.cell = cell;
    this.delayMs = delayMs;
  }

  get bytes(): number {
    return this.payload.length + this.cell.length;
  }
}
