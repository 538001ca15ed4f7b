/**
 * Whether a client sends enough to pack unasked. Records are counted and never timed, so a short burst keeps a sequence
 * for each record on any machine. The Python client has the same rule.
 */

const BUSY_RECORDS = 256;
/** A client that has had nothing queued for so long begins to count again. */
const PAUSE_MS = 10_000;
const OBSTACLES_MAX = 16;

/** Of all topics of a client. */
export class Activity {
  #sent = 0;
  #pending = 0;
  #idleAt = 0;
  readonly #obstacles = new Set<string>();

  get isBusy(): boolean {
    return this.#sent >= BUSY_RECORDS;
  }

  /** Notes a queued record. One that a call waits for cannot be packed, so it does not count. */
  queued(isAwaited: boolean): void {
    if (!this.#pending++ && performance.now() - this.#idleAt >= PAUSE_MS) this.#sent = 0;
    if (!isAwaited) this.#sent++;
  }

  /** Notes why a topic's records are not packed, and returns whether that is news; one warning speaks for all topics. */
  noteObstacle(obstacle: string): boolean {
    const isNew = !this.#obstacles.has(obstacle) && this.#obstacles.size < OBSTACLES_MAX;
    if (isNew) this.#obstacles.add(obstacle);
    return isNew;
  }

  ended(count: number): void {
    this.#pending -= count;
    if (!this.#pending) this.#idleAt = performance.now();
  }
}
