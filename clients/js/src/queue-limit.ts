/**
 * How much one topic may queue: about what it has stored in the last second. A killed sender then loses no more, and a
 * fast one still fills its requests. Each topic has its own limit, so one that is stuck takes nothing from the others.
 */

const RECORDS_MIN = 4096;
const BYTES_MAX = 32 * 1024 * 1024;
const SPAN_MS = 1000;

export class QueueLimit {
  /** The most records that were ever allowed to wait. */
  largest = RECORDS_MIN;
  #records = RECORDS_MIN;
  /** The outcomes of the last second, the oldest first. */
  readonly #stored: { atMs: number; count: number }[] = [];
  #storedCount = 0;

  hasRoom(records: number, bytes: number): boolean {
    return records < this.#records && bytes < BYTES_MAX;
  }

  /** Notes how many records have just been stored; with 0, only that time has passed. */
  update(count: number, nowMs = performance.now()): void {
    if (count) this.#stored.push({ atMs: nowMs, count });
    this.#storedCount += count;
    while (nowMs - (this.#stored[0]?.atMs ?? nowMs) > SPAN_MS) this.#storedCount -= this.#stored.shift()?.count ?? 0;
    this.#records = Math.max(RECORDS_MIN, this.#storedCount);
    this.largest = Math.max(this.largest, this.#records);
  }
}
