/**
 * A publisher's queue, which outlives its tab or process.
 *
 * While a publisher has a queue, it holds the lock of one of the lane's numbered slots in the store
 * and keeps the payloads there. Whoever gets the lock of a slot that is not empty knows that its
 * owner has ended, and takes the queue over. The newest payloads are in the slot's own value, and
 * older ones in chunks, so that a write does not grow with the queue.
 *
 * A payload leaves a queue by the write that puts it into the lane's outbox, which also records its
 * number. So no crash can leave it in both places, or in neither.
 */

import { type Draft, draftsOf, plainBlob } from "./blob/write.js";
import { fromHex, randomHex, toHex } from "./bytes.js";
import { StoreError } from "./errors.js";
import { array, integer, object, string } from "./json.js";
import type { Owner } from "./outbox.js";
import { Queued } from "./queued.js";
import { lockSoon, type Release, type Store, storing } from "./store.js";
import { storedValue } from "./stored-formats.js";

const SLOTS_MAX = 1024;
const TAIL_BYTES_MAX = 16 * 1024;
/** What a payload costs besides its content, so that empty ones count too. */
const ROW_BYTES = 64;

interface Chunk {
  readonly index: number;
  /** The number of its last payload. */
  readonly last: number;
}

/** Where the queues of one lane are. */
export interface SpoolPlace {
  readonly store: Store;
  readonly name: string;
  /** Saved with a queue, so that a later `Client` finds it. */
  readonly owner: Owner;
}

/** Returns the names and values of the slots, and last the name of one that was never used. */
export async function slotsOf({ store, name }: Omit<SpoolPlace, "owner">): Promise<[string, string | undefined][]> {
  const slots: [string, string | undefined][] = [];
  do {
    if (slots.length > SLOTS_MAX) throw new StoreError(`${name} in the store has more than ${SLOTS_MAX} queues`);
    const slot = `${name}.${slots.length}`;
    slots.push([slot, await storing(slot, () => store.get(slot))]);
  } while (slots.at(-1)?.[1] !== undefined);
  return slots;
}

/** Locks an empty slot, and marks it as taken with a value. */
async function claim(place: SpoolPlace, text: string): Promise<{ name: string; release: Release }> {
  const { store } = place;
  const releaseAll = await lockSoon(store, place.name);
  try {
    const [name = ""] = (await slotsOf(place)).find(([, value]) => !value) ?? [];
    const release = await lockSoon(store, name);
    await storing(name, () => store.set(name, text)).catch(async (error: unknown) => {
      await release();
      throw error;
    });
    return { name, release };
  } finally {
    await releaseAll();
  }
}

/** The payloads that are in no chunk. Each is encoded once, however often the slot is written. */
class Tail {
  /** The members of a JSON array. */
  rows = "";
  bytes = 0;
  /** The number of its first payload. */
  first = Infinity;

  /** `last` is the number of the last payload that is here or in a chunk. */
  constructor(public last = 0) {}

  /** Takes the entries that are newer than its last. */
  extend(entries: readonly Queued[]): void {
    let start = entries.length;
    while ((entries[start - 1]?.number ?? 0) > this.last) start--;
    for (const record of entries.slice(start)) {
      const { number } = record;
      const blob = plainBlob(record);
      this.rows += `${this.rows && ","}[${number},"${toHex(blob)}"]`;
      this.bytes += blob.length + ROW_BYTES;
      this.first = Math.min(this.first, number);
      this.last = number;
    }
  }
}

export class Spool {
  /** In order; none of them is in the saved outbox. */
  entries: Queued[] = [];
  id = randomHex(8);
  /** The network that the payloads were written for; empty before any relay has answered. */
  network = "";
  /** When the queue began, which orders those that are taken over. */
  sinceMs = 0;
  #numbered = 0;
  #slot: { name: string; release: Release } | undefined;
  #chunks: readonly Chunk[] = [];
  #chunksText = "[]";
  #tail = new Tail();
  #writing = Promise.resolve();
  #waiting: Promise<void> | undefined;

  /** Without a place it is only in memory. */
  constructor(private readonly place?: SpoolPlace) {}

  get isDurable(): boolean {
    return !!this.place;
  }

  /** Reads a slot whose lock the caller has got. */
  static load(place: SpoolPlace, name: string, release: Release): Promise<Spool> {
    return storing(name, async () => {
      const spool = new Spool(place);
      spool.#slot = { name, release };
      const text = await place.store.get(name);
      if (!text) return spool;
      const saved = storedValue(text);
      [spool.id, spool.network] = [string(saved["id"]), string(saved["network"])];
      spool.sinceMs = integer(saved["sinceMs"]);
      const chunks = array(saved["chunks"]).map(object);
      spool.#setChunks(chunks.map(({ index, last }) => ({ index: integer(index), last: integer(last) })));
      const parts = [];
      for (const { index } of spool.#chunks)
        parts.push(array(JSON.parse((await place.store.get(`${name}.${index}`)) ?? "")));
      const rows = [...parts, array(saved["rows"])].flat().map(array);
      spool.entries = rows.flatMap(([number, blob]) =>
        draftsOf(fromHex(string(blob))).map((draft) => new Queued(draft, integer(number))),
      );
      return spool;
    });
  }

  add(draft: Draft): Queued {
    const entry = new Queued(draft, ++this.#numbered);
    if (this.entries.push(entry) === 1) this.sinceMs = Date.now();
    return entry;
  }

  /** Removes and returns the payloads up to a number, which the saved outbox has taken. */
  removeUpTo(number: number): Queued[] {
    const kept = this.entries.findIndex((entry) => entry.number > number);
    return this.entries.splice(0, kept < 0 ? Infinity : kept);
  }

  /** Resolves once the store has every entry. Calls that wait together share a write. */
  save(): Promise<void> {
    if (!this.place) return this.#writing;
    return (this.#waiting ??= this.#then(() => {
      this.#waiting = undefined;
      return this.#writeOrMove();
    }));
  }

  /** Gives up the slot if the queue is empty, or else leaves the queue to the next publisher. */
  leave(evenWithEntries = false): Promise<void> {
    return this.#then(async () => {
      if (this.entries.length && !evenWithEntries) return;
      try {
        await this.#writeOrMove(true);
      } finally {
        await this.unlock();
      }
    });
  }

  async unlock(): Promise<void> {
    const slot = this.#slot;
    this.#slot = undefined;
    this.#setChunks([]);
    await slot?.release();
  }

  #then(action: () => Promise<void>): Promise<void> {
    return (this.#writing = this.#writing.then(action, action));
  }

  /** The slot's lock may be lost. A copy of the queue that stays there has the same id, so no payload goes twice. */
  async #writeOrMove(leaving = false): Promise<void> {
    try {
      await this.#write(leaving);
    } catch (error) {
      if (!this.#slot) throw error;
      await this.unlock();
      await this.#write(leaving);
    }
  }

  async #write(leaving: boolean): Promise<void> {
    const { place } = this;
    if (!place || !(this.#slot ?? this.entries.length)) return;
    const { name } = (this.#slot ??= await claim(place, this.#text("[]", "")));
    const set = (value: string, text: string): Promise<void> => storing(value, () => place.store.set(value, text));
    const before = this.#chunks;
    const first = this.entries[0]?.number ?? Infinity;
    if (this.#tail.first < first) this.#tail = new Tail(before.at(-1)?.last);
    const tail = this.#tail;
    tail.extend(this.entries);
    const isFull = tail.bytes > TAIL_BYTES_MAX;
    const spent = (before[0]?.last ?? Infinity) < first ? before.filter(({ last }) => last < first) : [];
    if (!isFull && !spent.length) {
      await set(name, leaving && first === Infinity ? "" : this.#text(this.#chunksText, tail.rows));
      return;
    }
    const chunks = before.slice(spent.length);
    if (isFull) {
      const used = new Set(before.map(({ index }) => index));
      let index = 0;
      while (used.has(index)) index++;
      chunks.push({ index, last: tail.last });
      await set(`${name}.${index}`, `[${tail.rows}]`);
    }
    await set(name, leaving && first === Infinity ? "" : this.#text(JSON.stringify(chunks), isFull ? "" : tail.rows));
    this.#setChunks(chunks);
    for (const { index } of spent) await set(`${name}.${index}`, "");
  }

  /** The next write fills the tail again. */
  #setChunks(chunks: readonly Chunk[]): void {
    this.#chunks = chunks;
    this.#chunksText = JSON.stringify(chunks);
    this.#tail = new Tail(chunks.at(-1)?.last);
  }

  #text(chunks: string, rows: string): string {
    const { id, network, sinceMs } = this;
    const others = JSON.stringify({ format: 1, id, network, sinceMs, ...this.place?.owner });
    return `${others.slice(0, -1)},"chunks":${chunks},"rows":[${rows}]}`;
  }
}
