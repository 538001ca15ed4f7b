/**
 * Removes from a store what is kept of topics that are no longer used.
 *
 * | Value | Goes when |
 * |---|---|
 * | a lane's last sequence | nothing is unsent, and its last message is past the time to live by the relays' margin |
 * | a queue's slot or chunk | it is empty |
 * | a position | the store has many, and nobody has read it for as long; see `SavedPosition.retire` |
 *
 * Only opening a topic adds values, so each opening examines a few. That keeps the dead ones a small share, at a
 * cost that does not grow with the store, also in processes that live for one message.
 */

import { array, integer, string } from "./json.js";
import { Position } from "./position.js";
import { SavedPosition } from "./saved-position.js";
import { slotsOf } from "./spool.js";
import { lockSoon, type Store, valueName } from "./store.js";
import { storedLane } from "./stored-formats.js";

/** The budget of one opening. Examining a value that stays costs 1, and removing one `REMOVAL_COST`. */
const STEP = 8;
const REMOVAL_COST = 1 / 16;
/** Up to so many positions stay whole, however old they are. */
const POSITIONS_KEPT = 256;
/** Beyond so many sequences, or positions, they go before their time. */
const VALUES_MAX = 100_000;
/** The wait for a value's lock; one that stays locked is in use. */
const LOCK_MS = 100;
const NAME = /^(lane|queue|position|pattern-position)-[0-9a-f]{32}(\.\d+){0,2}$/;

type Kind = "lane" | "queue" | "position";

const sweeps = new WeakMap<Store, Sweep>();

/** Does an opening's share, or leaves it to a sweep that runs. It never rejects. */
export function sweep(store: Store, clock: () => number, closed: AbortSignal): Promise<void> {
  const own = sweeps.get(store) ?? new Sweep(store);
  sweeps.set(store, own);
  return own.step(clock, closed);
}

function kindOf(name: string): Kind {
  return name.replace(/^pattern-/, "").split("-")[0] as Kind;
}

class Sweep {
  /** Those that are still to be examined, from the end. */
  #names: string[] = [];
  #counts = { lane: 0, queue: 0, position: 0 };
  #budget = 0;
  #running = false;

  constructor(private readonly store: Store) {}

  async step(clock: () => number, closed: AbortSignal): Promise<void> {
    if (!this.store.delete) return;
    this.#budget += STEP;
    if (this.#running) return;
    this.#running = true;
    if (!this.#names.length) await this.#list().catch(() => undefined);
    // Closing waits for this, so then only its own share is done.
    for (let spent = 0, name; this.#budget > 0 && !(closed.aborted && spent >= STEP) && (name = this.#names.pop());) {
      // A value that is in use or damaged stays; whoever needs it reports that.
      const removed = await this.#examine(name, clock()).catch(() => false);
      if (removed) this.#counts[kindOf(name)]--;
      spent += removed ? REMOVAL_COST : 1;
      this.#budget -= removed ? REMOVAL_COST : 1;
    }
    if (!this.#names.length) this.#budget = 0;
    this.#running = false;
  }

  async #list(): Promise<void> {
    const names = ((await this.store.names?.()) ?? []).filter((name) => NAME.test(name)).sort();
    this.#counts = { lane: 0, queue: 0, position: 0 };
    for (const name of names) this.#counts[kindOf(name)]++;
    // Processes that each do one step must not all examine the same values.
    this.#names = names.splice(Math.floor(Math.random() * names.length)).concat(names);
  }

  async #examine(name: string, nowMs: number): Promise<boolean> {
    const kind = kindOf(name);
    const count = this.#counts[kind];
    if (kind === "position" && count <= POSITIONS_KEPT) return false;
    const byMs = count > VALUES_MAX ? Infinity : nowMs;
    const [owner = ""] = name.split(".");
    const removal = (): Promise<Removal> => REMOVALS[kind](this.store, name, byMs);
    if (!(await removal())) return false;
    const release = await lockSoon(this.store, owner, undefined, LOCK_MS);
    try {
      const remove = await removal();
      await remove?.();
      return !!remove;
    } finally {
      await release();
    }
  }
}

/** What removes a value; undefined if it stays. */
type Removal = (() => Promise<void> | undefined) | undefined;

const REMOVALS: Record<Kind, (store: Store, name: string, nowMs: number) => Promise<Removal>> = {
  async lane(store, name, nowMs) {
    const { timestamp, signedAheadMs, keepMs, pending, failed, lane } = storedLane((await store.get(name)) ?? "");
    const live = integer(timestamp) + integer(keepMs) > nowMs + Number(signedAheadMs);
    if (live || array(pending).length || array(failed).length) return undefined;
    // It says which payloads of a dead publisher's queue were sent.
    const slots = lane ? await slotsOf({ store, name: valueName("queue", string(lane)) }) : [];
    return slots.some(([, text]) => text) ? undefined : () => store.delete?.(name);
  },

  async queue(store, name) {
    const [place, slot, chunk] = name.split(".");
    const valueOf = (index: number): Promise<string | undefined> => store.get(`${place ?? ""}.${index}`);
    if (await valueOf(Number(slot))) return undefined;
    // Slots are found by counting, so only the last may go.
    const hasSuccessor = !chunk && (await valueOf(Number(slot) + 1)) !== undefined;
    return hasSuccessor ? undefined : () => store.delete?.(name);
  },

  async position(store, name, nowMs) {
    const saved = new SavedPosition(new Position(), store, name);
    return (await saved.load()) && saved.expiresMs <= nowMs ? () => saved.retire() : undefined;
  },
};
