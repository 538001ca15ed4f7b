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

import { fromHex, randomHex, toHex } from "./bytes.js";
import { StoreError } from "./errors.js";
import { array, integer, object, string } from "./json.js";
import { Entry, type Owner } from "./outbox.js";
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

const rowsOf = (entries: Entry[]): unknown[] => entries.map(({ number, payload }) => [number, toHex(payload)]);

export class Spool {
  /** In order; none of them is in the saved outbox. */
  entries: Entry[] = [];
  id = randomHex(8);
  /** The network that the payloads were written for; empty before any relay has answered. */
  network = "";
  /** When the queue began, which orders those that are taken over. */
  sinceMs = 0;
  #numbered = 0;
  #slot: { name: string; release: Release } | undefined;
  #chunks: Chunk[] = [];
  #writing = Promise.resolve();
  #waiting: Promise<void> | undefined;

  /** Without a place it is only in memory. */
  constructor(private readonly place?: SpoolPlace) {}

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
      const parts = [];
      for (const { index, last } of array(saved["chunks"]).map(object)) {
        spool.#chunks.push({ index: integer(index), last: integer(last) });
        parts.push(array(JSON.parse((await place.store.get(`${name}.${integer(index)}`)) ?? "")));
      }
      const rows = [...parts, array(saved["rows"])].flat().map(array);
      spool.entries = rows.map(([number, payload]) => new Entry(fromHex(string(payload)), integer(number)));
      return spool;
    });
  }

  add(payload: Uint8Array): Entry {
    const entry = new Entry(payload, ++this.#numbered);
    if (this.entries.push(entry) === 1) this.sinceMs = Date.now();
    return entry;
  }

  /** Removes and returns the payloads up to a number, which the saved outbox has taken. */
  removeUpTo(number: number): Entry[] {
    const kept = this.entries.findIndex((entry) => entry.number > number);
    return this.entries.splice(0, kept < 0 ? Infinity : kept);
  }

  /** Resolves once the store has every entry. Calls that wait together share a write. */
  save(): Promise<void> {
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
    [this.#slot, this.#chunks] = [undefined, []];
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
    const { name } = (this.#slot ??= await claim(place, this.#text([], [])));
    const set = (value: string, text: string): Promise<void> => storing(value, () => place.store.set(value, text));
    const before = this.#chunks;
    const first = this.entries[0]?.number ?? Infinity;
    const chunks = before.filter(({ last }) => last >= first);
    let tail = this.entries.filter(({ number }) => number > (chunks.at(-1)?.last ?? 0));
    if (tail.reduce((sum, { payload }) => sum + payload.length + ROW_BYTES, 0) > TAIL_BYTES_MAX) {
      let index = 0;
      while (before.some((chunk) => chunk.index === index)) index++;
      chunks.push({ index, last: tail.at(-1)?.number ?? 0 });
      await set(`${name}.${index}`, JSON.stringify(rowsOf(tail)));
      tail = [];
    }
    await set(name, leaving && first === Infinity ? "" : this.#text(chunks, tail));
    this.#chunks = chunks;
    for (const chunk of before) if (!chunks.includes(chunk)) await set(`${name}.${chunk.index}`, "");
  }

  #text(chunks: Chunk[], tail: Entry[]): string {
    const { id, network, sinceMs } = this;
    return JSON.stringify({ format: 1, id, network, sinceMs, chunks, rows: rowsOf(tail), ...this.place?.owner });
  }
}
