/**
 * Whether a client sends enough to pack unasked. Records are counted and never timed, so a short burst keeps a sequence
 * for each record on any machine. The Python client has the same rule.
 */

const BUSY_RECORDS = 256;
/** A client that has had nothing queued for so long begins to count again. */
const PAUSE_MS = 10_000;

/** Of all topics of a client. */
export class Activity {
  #sent = 0;
  #pending = 0;
  #idleAt = 0;

  get isBusy(): boolean {
    return this.#sent >= BUSY_RECORDS;
  }

  /** Notes a queued record. One that a call waits for cannot be packed, so it does not count. */
  queued(isAwaited: boolean): void {
    if (!this.#pending++ && performance.now() - this.#idleAt >= PAUSE_MS) this.#sent = 0;
    if (!isAwaited) this.#sent++;
  }

  ended(count: number): void {
    this.#pending -= count;
    if (!this.#pending) this.#idleAt = performance.now();
  }
}
