/** Appends to a file without waiting for the disk, and syncs it a second later. */

import { appendFileSync, constants } from "node:fs";
import { type FileHandle, open } from "node:fs/promises";
import { setTimeout as pause } from "node:timers/promises";

const SYNC_MS = 1000;
/** How long appends may follow each other before timers and sockets get their turn. */
const BUSY_MS = 50;

export class Appender {
  #file: FileHandle | undefined;
  #timer: NodeJS.Timeout | undefined;
  #synced = Promise.resolve();
  #failure: Error | undefined;
  #pausedAt = performance.now();

  constructor(private readonly path: string) {}

  /** One call at a time. It also throws if an earlier sync has failed. */
  async append(text: string): Promise<void> {
    if (this.#failure) throw this.#failure;
    if (!this.#file) {
      this.#file = await open(this.path, constants.O_WRONLY | constants.O_APPEND);
      this.#timer = setTimeout(() => void this.close(), SYNC_MS).unref();
    }
    // The way through the thread pool would cost many times as much as the write.
    appendFileSync(this.#file.fd, text);
    if (performance.now() - this.#pausedAt < BUSY_MS) return;
    await pause(1); // or the lock would not be refreshed while a backlog is read
    this.#pausedAt = performance.now();
  }

  /** Syncs and closes the file, which the next append opens again. It never rejects. */
  close(): Promise<void> {
    const file = this.#file;
    this.#file = undefined;
    clearTimeout(this.#timer);
    this.#synced = this.#synced
      .then(() => file?.datasync())
      .finally(() => file?.close())
      .catch((error: unknown) => void (this.#failure = error as Error));
    return this.#synced;
  }
}
