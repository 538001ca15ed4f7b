/**
 * A position in a store, as two values: a snapshot of all lanes, and the lanes that moved since.
 * So a message costs a small write, however many senders the topic has.
 */

import { array, integer, object } from "./json.js";
import type { Position } from "./position.js";
import { type Store, storing } from "./store.js";

const RECENT_MAX = 64;
/** Lanes in a snapshot, besides those with gaps. A later run may repeat the others. */
const SAVED_MAX = 8192;

export class SavedPosition {
  /** Counts snapshots; 0 before the first. Recent lanes apply only to the snapshot that they name. */
  #generation = 0;
  readonly #recent = new Set<string>();
  #failed = false;
  #writing = Promise.resolve();

  constructor(
    private readonly position: Position,
    private readonly store: Store,
    private readonly name: string,
  ) {}

  /** Restores the position; returns whether one was saved. */
  load(): Promise<boolean> {
    return storing(this.name, async () => {
      const snapshot = await this.#read(this.name);
      if (!snapshot) return false;
      const recent = await this.#read(`${this.name}.recent`);
      this.#generation = snapshot.generation;
      for (const row of snapshot.lanes) this.position.restore(row);
      this.position.changed.clear();
      for (const row of recent?.generation === snapshot.generation ? recent.lanes : []) this.position.restore(row);
      return true;
    });
  }

  /** Whether the store lacks something of the position. */
  get behind(): boolean {
    return this.#failed || this.position.changed.size > 0;
  }

  /** Saves the position as it is at the call. After a failure, every further save fails too. */
  save(): Promise<void> {
    const { changed, lanes, incomplete } = this.position;
    if (!changed.size && this.#generation) return this.#writing;
    for (const lane of changed) this.#recent.add(lane);
    changed.clear();
    if (this.#generation && this.#recent.size <= RECENT_MAX)
      return this.#write(`${this.name}.recent`, [...this.#recent]);

    // A snapshot that was deleted may have left recent lanes, which a count from 1 would match.
    this.#generation = Math.max(this.#generation + 1, Date.now());
    this.#recent.clear();
    const dropped = lanes.size - SAVED_MAX;
    return this.#write(
      this.name,
      [...lanes.keys()].filter((lane, index) => index >= dropped || incomplete.has(lane)),
    );
  }

  /** Resolves when no write is under way. */
  async idle(): Promise<void> {
    await Promise.allSettled([this.#writing]);
  }

  async #read(name: string): Promise<{ generation: number; lanes: readonly unknown[] } | undefined> {
    const text = await this.store.get(name);
    if (text === undefined) return undefined;
    const saved = object(JSON.parse(text));
    if (saved["format"] !== 1) throw new TypeError("unknown format");
    return { generation: integer(saved["generation"]), lanes: array(saved["lanes"]) };
  }

  #write(name: string, lanes: string[]): Promise<void> {
    const rows = lanes.map((lane) => this.position.row(lane));
    const text = JSON.stringify({ format: 1, generation: this.#generation, lanes: rows });
    this.#writing = this.#writing.then(() => storing(name, () => this.store.set(name, text)));
    this.#writing.catch(() => (this.#failed = true));
    return this.#writing;
  }
}
