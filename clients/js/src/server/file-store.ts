/** A store in a folder. */

import { mkdir, open, readdir, readFile, rename, rm } from "node:fs/promises";
import { join, resolve } from "node:path";
import { setTimeout } from "node:timers/promises";

import { lock } from "#file-lock";

import type { Store } from "../store.js";
import { sleep } from "../wait.js";
import { Appender } from "./appender.js";

/** The holder of a lock that was not refreshed for so long counts as dead. */
const STALE_MS = 10_000;
const REFRESH_MS = 1000;
const POLL_MS = 20;

function hasCode(error: unknown, code: string): boolean {
  return (error as NodeJS.ErrnoException).code === code;
}

async function unlessAbsent<T>(read: Promise<T>): Promise<T | undefined> {
  try {
    return await read;
  } catch (error) {
    if (hasCode(error, "ENOENT")) return undefined;
    throw error;
  }
}

async function sync(path: string, flags: string, content?: string): Promise<void> {
  const file = await open(path, flags, 0o600);
  try {
    if (content !== undefined) await file.writeFile(content);
    await file.sync();
  } finally {
    await file.close();
  }
}

/** A lock of this process. Another takes it if this one is paused for too long, by a debugger or a machine's sleep. */
class HeldLock {
  lost: Error | undefined;
  #runningAt = Date.now();
  #doubtedUntil = 0;

  /** Notes that the process runs. */
  tick(): void {
    if (Math.abs(Date.now() - this.#runningAt) > STALE_MS / 2) this.#doubtedUntil = performance.now() + 2 * REFRESH_MS;
    this.#runningAt = Date.now();
  }

  /** Resolves when `lost` is up to date: after a pause, only the next refresh shows who has the lock. */
  async checked(): Promise<void> {
    for (;;) {
      this.tick();
      if (this.lost || performance.now() >= this.#doubtedUntil) return;
      await setTimeout(POLL_MS);
    }
  }
}

/** Returns a store with one private file for each value. Several processes may share the folder. */
export function fileStore(folder: string): Store {
  const root = resolve(folder);
  const held = new Map<HeldLock, string>();
  const appenders = new Map<string, Appender>();

  /** Comes before a value's file is replaced, here or by the next holder of its lock. */
  async function endAppending(name: string): Promise<void> {
    const appender = appenders.get(name);
    appenders.delete(name);
    await appender?.close();
  }

  /** A lock guards the values whose names begin with its own. They fail until it is released and taken again. */
  async function requireLocks(name: string): Promise<void> {
    for (const [each, guarded] of held) {
      if (!name.startsWith(guarded)) continue;
      await each.checked();
      if (each.lost) throw each.lost;
    }
  }

  return {
    get: (name) => unlessAbsent(readFile(join(root, name), "utf8")),

    async set(name, value) {
      const path = join(root, name);
      await requireLocks(name);
      await endAppending(name);
      await mkdir(root, { recursive: true, mode: 0o700 });
      // A paused process may still have the earlier file open.
      await rm(`${path}~`, { force: true });
      await sync(`${path}~`, "w", value);
      await requireLocks(name);
      await rename(`${path}~`, path);
      if (process.platform !== "win32") await sync(root, "r");
    },

    async append(name, text) {
      await requireLocks(name);
      const appender = appenders.get(name) ?? new Appender(join(root, name));
      appenders.set(name, appender);
      await appender.append(text);
    },

    names: async () => ((await unlessAbsent(readdir(root))) ?? []).filter((name) => !name.includes("~")),

    async delete(name) {
      await requireLocks(name);
      await endAppending(name);
      for (const suffix of ["~", ""]) await rm(join(root, name + suffix), { force: true });
    },

    async lock(name, signal) {
      const path = join(root, name);
      await mkdir(root, { recursive: true, mode: 0o700 });
      for (;;) {
        const own = new HeldLock();
        const onCompromised = (error: Error): Error => (own.lost = error);
        try {
          const options = { realpath: false, stale: STALE_MS, update: REFRESH_MS, onCompromised };
          const release = await lock(path, { ...options, lockfilePath: `${path}~lock` });
          const ticks = setInterval(own.tick.bind(own), REFRESH_MS).unref();
          held.set(own, name);
          return async () => {
            for (const each of appenders.keys()) if (each.startsWith(name)) await endAppending(each);
            await own.checked();
            clearInterval(ticks);
            if (held.delete(own) && !own.lost) await release();
          };
        } catch (error) {
          if (!hasCode(error, "ELOCKED")) throw error;
        }
        await sleep(POLL_MS, signal);
      }
    },
  };
}
