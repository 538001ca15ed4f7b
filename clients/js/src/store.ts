/** Where keys, unconfirmed messages and positions are kept. */

import { sha3_256 } from "#primitives";

import { fromHex, toHex, utf8 } from "./bytes.js";
import { describe, StoreError } from "./errors.js";
import { SigningKey } from "./key.js";
import { Condition, within } from "./wait.js";

/** Text values by name, shared by tabs or processes. Names match `[A-Za-z0-9._-]+`. */
export interface Store {
  get(name: string): Promise<string | undefined>;
  /** Replaces a value atomically, and resolves once it is durable. */
  set(name: string, value: string): Promise<void>;
  /**
   * Adds text to a value that was set under the caller's lock. Resolves once it outlives the process, and makes it
   * durable within about a second. With this, a subscriber need not call `set` for each message.
   */
  append?(name: string, text: string): Promise<void>;
  /**
   * Waits for an exclusive lock among all users of the store, and returns its release. Rejects on
   * abort. The lock of a tab or process that dies must become free.
   */
  lock(name: string, signal: AbortSignal): Promise<Release>;
  /** Lists the values. Without this and `delete`, what is kept of a topic stays for ever. */
  names?(): Promise<string[]>;
  /** Removes a value if it exists. */
  delete?(name: string): Promise<void>;
}

export type Release = () => void | Promise<void>;

/** Longer than `fileStore` takes to free the lock of a dead process. */
export const LOCK_WAIT_MS = 15_000;

/** How long a value of a topic is kept if no relay has reported the topic's time to live. */
export const KEEP_MS_UNKNOWN = 31 * 24 * 3_600_000;

/** Returns a store that lasts as long as the object. */
export function memoryStore(): Store {
  const values = new Map<string, string>();
  const tickets = new Set<{ name: string }>(); // in order of arrival; a name's first holds its lock
  const released = new Condition();
  return {
    get: (name) => Promise.resolve(values.get(name)),
    set(name, value) {
      values.set(name, value);
      return Promise.resolve();
    },
    names: () => Promise.resolve([...values.keys()]),
    delete(name) {
      values.delete(name);
      return Promise.resolve();
    },
    async lock(name, signal) {
      const ticket = { name };
      const release = (): void => {
        tickets.delete(ticket);
        released.notify();
      };
      tickets.add(ticket);
      try {
        await released.until(() => [...tickets].find((each) => each.name === name) === ticket, signal);
      } catch (error) {
        release();
        throw error;
      }
      return release;
    },
  };
}

/** Returns the name of a value that belongs to these texts, which may have any characters. */
export function valueName(kind: string, ...owners: string[]): string {
  return `${kind}-${toHex(sha3_256(utf8(JSON.stringify(owners)))).slice(0, 32)}`;
}

/** Reports whatever `action` throws as a StoreError about the named value. */
export async function storing<T>(name: string, action: () => Promise<T>): Promise<T> {
  try {
    return await action();
  } catch (error) {
    throw new StoreError(`${name} in the store cannot be used: ${describe(error)}`, { cause: error });
  }
}

/** Takes a lock that should be free. */
export function lockSoon(
  store: Store,
  name: string,
  signal = new AbortController().signal,
  waitMs = LOCK_WAIT_MS,
): Promise<Release> {
  const inUse = (): Error => new Error("another tab or process has locked it");
  return storing(name, () => within(waitMs, signal, inUse, (inner) => store.lock(name, inner)));
}

/** Returns the store's key, which the first caller generates. */
export async function storedKey(store: Store, signal?: AbortSignal): Promise<SigningKey> {
  const read = async (): Promise<SigningKey | undefined> => {
    const seed = await store.get("key");
    // Checked here because the decoder's error would quote part of the secret.
    if (seed !== undefined && !/^[0-9a-f]{64}$/.test(seed)) throw new TypeError("expected 64 hex digits");
    return seed === undefined ? undefined : new SigningKey(fromHex(seed));
  };
  const found = await storing("key", read);
  if (found) return found;
  const release = await lockSoon(store, "key", signal);
  try {
    return await storing("key", async () => {
      const key = (await read()) ?? SigningKey.generate();
      await store.set("key", toHex(key.exportSeed()));
      return key;
    });
  } finally {
    await release();
  }
}
