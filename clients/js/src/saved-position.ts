/**
 * A position in a store: a snapshot of all lanes and ids, and a log of what has changed since.
 *
 * The log is a row of small values. A message appends a line to the last if the store can, and otherwise rewrites it.
 * A value is rewritten before the next one begins, so a power cut can only take the end of the log.
 * A new snapshot replaces the log once that is as long as the snapshot would be. So the cost of a
 * message does not grow with the number of lanes. The log does not record dropped lanes, which only
 * come back to be dropped again; a snapshot follows when they are the greater part.
 */

import { array, hex, integer, type JsonObject, object } from "./json.js";
import { HANDLED_MAX, IDS_MAX, type Position } from "./position.js";
import { CLOCKS_APART_MS } from "./reader/lanes.js";
import { KEEP_MS_UNKNOWN, lockSoon, type Release, type Store, storing } from "./store.js";
import { positionOfTimes, storedPosition, storedSegment, storedValue } from "./stored-formats.js";

/** A segment of the log is full beyond so many lanes, or ids. */
const RECENT_MAX = 64;
const RECENT_IDS_MAX = 256;
/** A segment is rewritten once so much was appended to it. */
const APPENDED_CHARS_MAX = 4_000_000;
/** Retired positions in each of sixteen values. The oldest is forgotten beyond this, and its reader starts again. */
const RETIRED_MAX = 1024;

export class SavedPosition {
  /** Counts snapshots; 0 before the first. A segment applies only to the snapshot that it names. */
  #generation = 0;
  /** The index of the log's last segment, and its lanes. */
  #segment = 0;
  readonly #recent = new Set<string>();
  /** The characters appended to it since it was written whole; -1 if this run has not written it. */
  #appended = -1;
  #failed = false;
  #savedIds = 0;
  #savedWhole = "";
  /** `Position.dropped` at the last snapshot. */
  #dropped = 0;
  #release: Release | undefined;
  #writing = Promise.resolve();
  #relocking: Promise<void> | undefined;

  constructor(
    private readonly position: Position,
    private readonly store: Store,
    private readonly name: string,
  ) {}

  /** Makes this the only user of the saved position. */
  async lock(signal: AbortSignal): Promise<void> {
    await this.unlock();
    this.#release = await lockSoon(this.store, this.name, signal);
    if (signal.aborted) await this.unlock();
    signal.throwIfAborted();
  }

  /** Releases the lock once no write is under way. */
  async unlock(): Promise<void> {
    await Promise.allSettled([this.#writing]);
    const release = this.#release;
    this.#release = undefined;
    await release?.();
  }

  /** Restores the position; returns whether one was saved. */
  load(): Promise<boolean> {
    return storing(this.name, async () => {
      const snapshot = await this.#read(this.name, storedPosition);
      const saved = snapshot ?? (await this.#remainder());
      if (saved) {
        this.#restore(saved);
        this.position.retired.restore(saved["retired"]);
      }
      this.#beginSegment(0);
      if (!snapshot) return !!saved;
      this.#generation = integer(snapshot["generation"]);
      for (let index = 0; ; index++) {
        const parts = await this.#read(this.#segmentName(index), storedSegment);
        if (parts?.[0]?.["generation"] !== this.#generation) break;
        this.#beginSegment(index);
        // It counts as changed, so the next write of the segment has it again.
        for (const part of parts) this.#restore(part);
      }
      return true;
    });
  }

  /** When all lanes of a position that nobody reads are behind the horizon. */
  get expiresMs(): number {
    const { completeMs, horizonMs } = this.position;
    return horizonMs ? 2 * completeMs - horizonMs : Math.max(completeMs, this.#generation) + KEEP_MS_UNKNOWN;
  }

  /**
   * Replaces the saved position by a few bytes in a shared value. A later reader then ignores its `start`, reads what
   * is stored, and gets a `missed` event for what may have expired.
   */
  async retire(): Promise<void> {
    const { store, name, position } = this;
    const completeMs = position.completeMs || this.#generation;
    const horizonMs = Math.max(position.horizonMs, position.completeMs - CLOCKS_APART_MS);
    const release = await lockSoon(store, this.#retiredName);
    try {
      const others = (await this.#retired()).filter(([each]) => each !== name);
      const positions = [...others, [name, { completeMs, horizonMs, scope: position.scope }]].slice(-RETIRED_MAX);
      await store.set(this.#retiredName, JSON.stringify({ format: 1, positions }));
    } finally {
      await release();
    }
    await this.#deleteLog();
    await store.delete?.(name);
  }

  /** Whether the store lacks something of the position. */
  get behind(): boolean {
    const moved =
      this.position.changed.size > 0 || this.#freshIds !== this.#savedIds || this.#whole !== this.#savedWhole;
    return moved || this.#failed || !this.#generation || this.#shrunk;
  }

  /**
   * Saves the position as it is at the call; `lazily`, a power cut may still undo that.
   * After a failure, it takes the lock again and writes all of it.
   */
  async save(signal = new AbortController().signal, lazily = false): Promise<void> {
    // The lock may be lost, as after a long pause of the process.
    if (!this.#failed) await this.#save(lazily).catch(() => undefined);
    if (this.#failed) await (this.#relocking ??= this.#relock(signal).finally(() => (this.#relocking = undefined)));
  }

  async #relock(signal: AbortSignal): Promise<void> {
    await this.lock(signal);
    this.#writing = Promise.resolve();
    await this.#snapshot();
    this.#failed = false;
  }

  #save(lazily: boolean): Promise<void> {
    const { changed, lanes, handled, contested } = this.position;
    if (!this.behind && (lazily || this.#appended <= 0)) return this.#writing;
    const moved = [...changed];
    const added = this.#freshIds - this.#savedIds;
    for (const lane of changed) this.#recent.add(lane);
    changed.clear();
    this.#savedIds = this.#freshIds;
    const full = this.#recent.size > RECENT_MAX || this.#savedIds > RECENT_IDS_MAX;
    const next = this.#segment + 1;
    if (this.#generation && !this.#shrunk && (!full || (next + 1) * RECENT_MAX <= lanes.size)) {
      const name = this.#segmentName(this.#segment);
      if (lazily && this.store.append && !full && this.#appended >= 0 && this.#appended < APPENDED_CHARS_MAX) {
        const last = (ids: string[] = []): string[] => (added ? ids.slice(-added) : []);
        return this.#write(name, moved, last(handled.fresh), last(contested.fresh), true);
      }
      this.#appended = 0;
      const written = this.#write(name, [...this.#recent], handled.fresh, contested.fresh);
      if (full) this.#beginSegment(next);
      return written;
    }
    return this.#snapshot();
  }

  #snapshot(): Promise<void> {
    const { lanes, handled, contested, dropped } = this.position;
    this.#dropped = dropped;
    // A snapshot that was deleted may have left its log, which a count from 1 would match.
    this.#generation = Math.max(this.#generation + 1, Date.now());
    this.#beginSegment(0);
    // Without lanes, the horizon says what was read.
    return this.#write(
      this.name,
      [...lanes.keys()],
      lanes.size ? handled.last(HANDLED_MAX) : [],
      contested.last(IDS_MAX),
    );
  }

  /** From the end, so that what a crash leaves is found again. */
  async #deleteLog(): Promise<void> {
    const { store } = this;
    let count = 0;
    while (store.delete && (await store.get(this.#segmentName(count))) !== undefined) count++;
    while (count--) await store.delete?.(this.#segmentName(count));
  }

  get #shrunk(): boolean {
    return this.position.dropped - this.#dropped > this.position.lanes.size;
  }

  /** What each write has in full. */
  get #whole(): string {
    return [...Object.values(this.position.times), ...this.position.openPacks].join();
  }

  get #retiredName(): string {
    return `retired-${this.name.slice(-1)}`;
  }

  async #retired(): Promise<(readonly unknown[])[]> {
    return array((await this.#read(this.#retiredName, storedValue))?.["positions"] ?? []).map(array);
  }

  get #freshIds(): number {
    return (this.position.handled.fresh?.length ?? 0) + (this.position.contested.fresh?.length ?? 0);
  }

  #segmentName(index: number): string {
    return `${this.name}.recent${index || ""}`;
  }

  #beginSegment(index: number): void {
    const { changed, handled, contested } = this.position;
    changed.clear();
    this.#recent.clear();
    this.#appended = -1;
    [this.#segment, this.#savedIds, handled.fresh, contested.fresh] = [index, 0, [], []];
  }

  /** Returns what `retire` has left of this position. */
  async #remainder(): Promise<JsonObject | undefined> {
    const [, times] = (await this.#retired()).find(([name]) => name === this.name) ?? [];
    return times ? positionOfTimes(object(times)) : undefined;
  }

  #restore(saved: JsonObject): void {
    this.position.restoreTimes(saved);
    for (const row of array(saved["lanes"])) this.position.restore(row);
    const openPacks = array(saved["openPacks"]).map(array);
    this.position.openPacks = new Map(openPacks.map(([id, index]) => [hex(id, 32), integer(index)]));
    this.#savedWhole = this.#whole;
    this.position.handled.restore(saved["handled"]);
    this.position.contested.restore(saved["contested"]);
  }

  async #read<T>(name: string, parse: (text: string) => T): Promise<T | undefined> {
    const text = await this.store.get(name);
    return text === undefined ? undefined : parse(text);
  }

  #write(
    name: string,
    lanes: string[],
    handled: string[] = [],
    contested: string[] = [],
    appends = false,
  ): Promise<void> {
    const { position } = this;
    const rows = lanes.filter((lane) => position.lanes.has(lane)).map((lane) => position.row(lane));
    this.#savedWhole = this.#whole;
    const ids = { handled: handled.join(""), contested: contested.join("") };
    const text = JSON.stringify({
      format: 1,
      generation: this.#generation,
      ...position.times,
      lanes: rows,
      openPacks: [...position.openPacks],
      ...ids,
      ...(name === this.name && { retired: position.retired }),
    });
    if (appends) this.#appended += text.length;
    const write = async (): Promise<void> => {
      await (appends ? this.store.append?.(name, `\n${text}`) : this.store.set(name, text));
      if (name === this.name) await this.#deleteLog();
    };
    this.#writing = this.#writing.then(() => storing(name, write));
    this.#writing.catch(() => (this.#failed = true));
    return this.#writing;
  }
}
