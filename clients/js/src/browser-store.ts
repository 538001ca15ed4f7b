/** A store on IndexedDB and Web Locks. */

import { StoreError } from "./errors.js";
import type { Store } from "./store.js";

const TABLE = "values";

function open(database: string): Promise<IDBDatabase> {
  return new Promise((resolve, reject) => {
    const request = indexedDB.open(database, 1);
    request.onupgradeneeded = () => request.result.createObjectStore(TABLE);
    request.onsuccess = () => {
      resolve(request.result);
    };
    request.onerror = () => {
      reject(request.error ?? new Error("IndexedDB did not open"));
    };
  });
}

/**
 * Returns a store that all tabs and workers of this origin share. It needs https or localhost.
 * In a page, it asks the browser not to evict the origin's data.
 *
 * It is not `localStorage`, where a tab may read an old value even while it holds a lock.
 */
export function browserStore(database = "luxrelay"): Store {
  if (typeof indexedDB === "undefined" || !("locks" in navigator)) {
    throw new StoreError("browserStore needs a page from https or localhost; in Node, use fileStore");
  }

  // Not awaited: Firefox asks the user, who may never answer. A worker cannot ask.
  void (navigator.storage as Partial<StorageManager> | undefined)?.persist?.().catch(() => false);

  // A connection for each access: browsers close those of pages in the background.
  async function transact<T>(mode: IDBTransactionMode, access: (table: IDBObjectStore) => IDBRequest<T>): Promise<T> {
    const connection = await open(database);
    try {
      return await new Promise((resolve, reject) => {
        const transaction = connection.transaction(TABLE, mode, { durability: "strict" });
        const request = access(transaction.objectStore(TABLE));
        transaction.oncomplete = () => {
          resolve(request.result);
        };
        transaction.onabort = () => {
          reject(transaction.error ?? new Error("IndexedDB aborted the transaction"));
        };
      });
    } finally {
      connection.close();
    }
  }

  return {
    get: (name) => transact("readonly", (table) => table.get(name) as IDBRequest<string | undefined>),
    async set(name, value) {
      await transact("readwrite", (table) => table.put(value, name));
    },
    names: () => transact("readonly", (table) => table.getAllKeys() as IDBRequest<string[]>),
    delete: (name) => transact("readwrite", (table) => table.delete(name)),
    lock: (name, signal) =>
      new Promise((granted, reject) => {
        const hold = (): Promise<void> => new Promise(granted);
        navigator.locks.request(`${database}/${name}`, { signal }, hold).catch(reject);
      }),
  };
}
