/**
 * `Table`: the newest record of each key of a topic, kept current.
 *
 * It reads all listed relays at once. None is preferred, so there is no failover, and one that withholds a record
 * delays nothing.
 */

import type { Connection } from "../connection.js";
import type { ReaderKey } from "../encryption/reading.js";
import { ArgumentError, DecryptionError, RemoteError } from "../errors.js";
import type { Message } from "../message.js";
import type { Owners } from "../owners/check.js";
import { Condition, opening } from "../wait.js";
import { doubtOf, doubtOfKeys, requireNotOverwritten, tellingFault } from "./faults.js";
import { Feed } from "./feed.js";
import { type TableOptions, TableReader, type Value } from "./reader.js";

/** Once one relay is current, another that adds no key for so many timeouts is awaited no longer. */
const IDLE_PERIODS = 3;
/** Likewise while none is current. */
const IDLE_MS_MAX = 60_000;

/** A key whose value has changed. */
export interface TableChange {
  readonly key: string;
  /** Its newest record; undefined if it has no value any more. */
  readonly message: Message | undefined;
  /** Whether an operator has erased it, whereas a sender deletes. */
  readonly erased: boolean;
}

/** Read it as a `Map` from keys to messages. It has no deleted key, and all of it is in memory. */
export class Table implements Iterable<[string, Message]> {
  readonly #stop = new AbortController();
  readonly #news = new Condition();
  readonly #reader: TableReader;
  readonly #feeds: readonly Feed[];
  readonly #warn: (error: Error) => void;
  #failure: { error: unknown } | undefined;
  /** The relays whose forged or malformed page has been reported. */
  readonly #rejected = new Set<Feed>();
  #wasIncomplete = false;
  #closed = false;

  /** Resolves once it is current. */
  static async open(
    relay: Connection,
    topic: string,
    options: TableOptions,
    owners: Owners | undefined,
    readerKey: ReaderKey,
    warn: (error: Error) => void,
  ): Promise<Table> {
    const table = new Table(relay, topic, options, owners, readerKey, warn);
    await opening(table.#stop, options.signal, () => table.#load());
    return table;
  }

  private constructor(
    relay: Connection,
    readonly topic: string,
    { senders }: TableOptions,
    owners: Owners | undefined,
    readerKey: ReaderKey,
    warn: (error: Error) => void,
  ) {
    this.#reader = new TableReader(relay, topic, senders, owners, readerKey, this.#stop.signal);
    this.#feeds = this.#reader.relays.all.map((gateway) => new Feed(this.#reader, gateway));
    this.#warn = warn;
  }

  /** Why it may be stale or lack keys at the moment; empty otherwise. */
  get incomplete(): string {
    const { merge, isSelective } = this.#reader;
    if (this.#closed) return "it is closed";
    if (this.#failure) return `it has ended: ${String(this.#failure.error)}`;
    const said = this.#feeds.filter(({ isCurrent }) => isCurrent).map(({ incomplete }) => incomplete);
    const absent = this.#feeds
      .filter(({ isCurrent }) => !isCurrent)
      .map(({ fault, gateway }) => fault?.message ?? `${gateway.http.url} is still sending`);
    return doubtOf(said, absent, isSelective) || doubtOfKeys(merge);
  }

  get size(): number {
    return this.#values.size;
  }

  /** Returns a key's newest record. Throws `KeyOverwrittenError` if that is of an unwanted sender, or `DecryptionError`. */
  get(key: string): Message | undefined {
    return this.#valueOf(key, this.#values)?.readable;
  }

  has(key: string): boolean {
    return !!this.#valueOf(key, this.#values);
  }

  /** Returns whether an operator has erased a key's newest record. */
  isErased(key: string): boolean {
    return this.#reader.merge.isErased(key);
  }

  keys(): MapIterator<string> {
    return this.#values.keys();
  }

  *values(): Generator<Message, void> {
    for (const { message } of this.#values.values()) yield message;
  }

  *entries(): Generator<[string, Message], void> {
    for (const [key, { message }] of this.#values) yield [key, message];
  }

  [Symbol.iterator](): Generator<[string, Message], void> {
    return this.entries();
  }

  /**
   * Yields the keys that have changed since it was opened, and then those that do, until it is closed. A key that
   * changes several times before it is yielded comes once. Throws once all relays refuse the topic or the token.
   * After a `KeyOverwrittenError`, the next call goes on with the other changes.
   */
  async *changes(): AsyncGenerator<TableChange, void> {
    const { changed, values } = this.#reader.merge;
    if (!changed) throw new ArgumentError("the table is not open");
    while (!this.#closed) {
      for (const key of changed) {
        if (this.#stop.signal.aborted && !this.#failure) return;
        changed.delete(key);
        yield { key, message: this.#valueOf(key, values)?.message, erased: this.isErased(key) };
      }
      if (this.#failure) throw this.#failure.error;
      await this.#news.wait(Infinity, this.#stop.signal);
    }
  }

  /** Stops following the topic; the values stay as they are. */
  close(): Promise<void> {
    this.#closed = true;
    this.#stop.abort();
    return Promise.resolve();
  }

  /** Throws once the table has ended for want of a topic key, since any value may then be stale. */
  get #values(): ReadonlyMap<string, Value> {
    if (this.#failure?.error instanceof DecryptionError) throw this.#failure.error;
    return this.#reader.merge.values;
  }

  #valueOf(key: string, values: ReadonlyMap<string, Value>): Value | undefined {
    requireNotOverwritten(this.#reader.merge, this.topic, key);
    return values.get(key);
  }

  async #load(): Promise<void> {
    const { relays, merge } = this.#reader;
    await this.#reader.open();
    for (const feed of this.#feeds) feed.run(this.#onNews.bind(this, feed)).catch(this.#fail.bind(this));
    const beganAt = performance.now();
    for (let leftMs; (leftMs = this.#loadingMs(beganAt)) > 0;) await this.#news.wait(leftMs, this.#stop.signal);
    relays.opened = true;
    merge.changed = new Set();
    this.#warnIfIncomplete();
  }

  /** Returns how long the first pages are still awaited; throws if no relay will send them all. */
  #loadingMs(beganAt: number): number {
    if (this.#failure) throw this.#failure.error;
    this.#stop.signal.throwIfAborted();
    const { failoverMs, current } = this.#reader.relays;
    const feeds = this.#feeds;
    const loading = feeds.filter(({ isCurrent, fault }) => !isCurrent && !fault);
    const idleMs = (some: readonly Feed[]): number =>
      performance.now() - Math.max(beganAt, ...some.map(({ progressedAt }) => progressedAt));
    if (feeds.some(({ isCurrent }) => isCurrent)) return loading.length && IDLE_PERIODS * failoverMs - idleMs(loading);
    const leftMs = (loading.length ? IDLE_MS_MAX : current.http.connection.connectMs) - idleMs(feeds);
    if (leftMs > 0) return leftMs;
    if (!loading.length) throw tellingFault(feeds.flatMap(({ fault }) => fault ?? []));
    throw new RemoteError(`${this.topic}: no relay finishes sending the table`);
  }

  #onNews(feed: Feed): void {
    const feeds = this.#feeds;
    if (feeds.every(({ isRefused }) => isRefused)) throw tellingFault(feeds.flatMap(({ fault }) => fault ?? []));
    if (feed.fault instanceof RemoteError && !this.#rejected.has(feed)) {
      this.#rejected.add(feed);
      this.#warn(new RemoteError(`the table of ${feed.gateway.http.url} is not used: ${feed.fault.message}`));
    }
    if (this.#reader.relays.opened) this.#warnIfIncomplete();
    this.#news.notify();
  }

  #warnIfIncomplete(): void {
    const { incomplete } = this;
    if (incomplete && !this.#wasIncomplete)
      this.#warn(new Error(`${this.topic}: the table may be stale: ${incomplete}`));
    this.#wasIncomplete = !!incomplete;
  }

  #fail(error: unknown): void {
    if (this.#stop.signal.aborted) return;
    this.#failure = { error };
    this.#stop.abort();
    // The application may never ask for changes.
    if (this.#reader.relays.opened) this.#warn(new Error(`${this.topic}: the table has ended: ${String(error)}`));
  }
}
