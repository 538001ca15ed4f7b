/** `Publisher`: payloads in, stored messages out, in order and once. */

import { utf8 } from "./bytes.js";
import { connect, type Connection } from "./connection.js";
import { ArgumentError, describe, PublishError, requirePositive } from "./errors.js";
import { Failover } from "./failover.js";
import type { Limits } from "./gateway.js";
import { type Header, PAYLOAD_BYTES_MAX } from "./header.js";
import { SigningKey } from "./key.js";
import { LaneWriter, type LaneWriterOptions } from "./lane-writer.js";
import { Entry, type Outcome } from "./outbox.js";
import { replicationOf } from "./replicas.js";
import { memoryStore, type Store, storedKey } from "./store.js";
import { Condition } from "./wait.js";

const QUEUE_MAX = 4096;
const QUEUE_BYTES_MAX = 32 * 1024 * 1024;
const STILL_QUEUED = "the messages stay queued: call flush() to wait again, and do not publish them a second time";

export interface PublisherOptions {
  /** The result of `connect`; by default `connect()`. */
  relay?: Connection;
  /** Keeps the last sequence and the unconfirmed messages, and the key unless `key` is given. */
  store?: Store;
  /** By default the store's key, or a new one without a store. */
  key?: SigningKey;
  /** A message counts as stored when so many relays have synced it and signed for that: 1. */
  replicas?: number;
  /** The peer ids whose signatures count; by default the relay and the peers that it names. */
  trustedRelays?: readonly string[];
  /** How long a call waits while no message is stored: 60 s. */
  waitMs?: number;
  /** The wall clock in Unix milliseconds. Relays refuse one that is more than 30 s off. */
  clock?: () => number;
  /** Gets the start of each outage, and refusals of an earlier run's messages: `console.warn`. */
  onWarning?: (error: Error) => void;
}

/** Confirms that a message is on a relay's disk. */
export interface Receipt {
  readonly header: Header;
  /** The peer ids of the relays that have signed for it; empty unless replicas were asked for. */
  readonly storedBy: readonly string[];
}

/** This publisher's messages by outcome; `pending` ones have none yet. */
export type PublisherStats = Readonly<Record<Outcome | "pending", number>>;

/** Publishers of one key object take turns even without a store. */
const storesOfKeys = new WeakMap<SigningKey, Store>();

function bytesOf(payload: Uint8Array | string): Uint8Array {
  if (typeof payload !== "string" && !(payload instanceof Uint8Array)) {
    throw new ArgumentError("a payload is a string or a Uint8Array");
  }
  const bytes = typeof payload === "string" ? utf8(payload) : new Uint8Array(payload);
  if (bytes.length > PAYLOAD_BYTES_MAX) throw new ArgumentError(`a payload of ${bytes.length} bytes exceeds 2 MiB`);
  return bytes;
}

/** Publishes to a topic, in its key's lane, and retries for as long as it is open. */
export class Publisher {
  /** The id of the lane. */
  readonly lane: string;
  /** What subscribers see as `message.sender`. */
  readonly sender: string;
  readonly #writer: LaneWriter;
  readonly #stop: AbortController;
  readonly #waitMs: number;
  readonly #warn: (error: Error) => void;
  readonly #queue: Entry[] = [];
  /** Messages without a reported outcome, each with whether a call waits for it. */
  readonly #pending = new Map<Entry, boolean>();
  readonly #counts = { stored: 0, refused: 0, unknown: 0 };
  readonly #queued = new Condition();
  readonly #progress = new Condition();
  #running: Promise<void> | undefined;
  #pendingBytes = 0;
  #progressAt = 0;
  #recovered = false;
  #closing = false;
  #ended: { cause: unknown } | undefined;
  /** The first failed message that no call has reported. */
  #unreported: Entry | undefined;

  /** Opens a publisher, after finishing the messages that an earlier one has left in the store. */
  static async open(topic: string, options: PublisherOptions = {}): Promise<Publisher> {
    const { relay = connect(), waitMs = 60_000, clock = Date.now, onWarning = console.warn } = options;
    requirePositive({ waitMs });
    if (options.key !== undefined && !(options.key instanceof SigningKey))
      throw new ArgumentError("key must be a SigningKey");
    const replication = replicationOf(options.replicas, options.trustedRelays);
    const stop = new AbortController();
    const relays = new Failover(relay, topic, stop.signal);
    const store = options.store ?? (options.key && storesOfKeys.get(options.key)) ?? memoryStore();
    const key = options.key ?? (await storedKey(store, stop.signal));
    if (!options.store) storesOfKeys.set(key, store);

    const limits = await relays.retrying(() => relays.limits());
    const writing = { key, keyIsShared: !!options.key, replication, store, clock, warn: onWarning };
    const publisher = new Publisher(topic, stop, waitMs, relays, limits, writing);
    try {
      await publisher.#writer.open();
      publisher.#running = publisher.#run();
      await publisher.#until(() => publisher.#recovered, "an earlier run's messages stay in the store");
    } catch (error) {
      const cause = publisher.#ended?.cause;
      await publisher.#end();
      throw cause ?? error;
    }
    return publisher;
  }

  private constructor(
    readonly topic: string,
    stop: AbortController,
    waitMs: number,
    relays: Failover,
    limits: Limits,
    options: Omit<LaneWriterOptions, "settled">,
  ) {
    this.#stop = stop;
    this.#waitMs = waitMs;
    this.#warn = options.warn;
    this.#writer = new LaneWriter(relays, limits, { ...options, settled: this.#settled.bind(this) });
    this.lane = this.#writer.lane;
    this.sender = options.key.address;
  }

  get stats(): PublisherStats {
    return { ...this.#counts, pending: this.#pending.size };
  }

  /** Resolves once a relay has stored the payload. After a timeout the message stays queued. */
  async publish(payload: Uint8Array | string): Promise<Receipt> {
    const entry = this.#enqueue(payload, true);
    try {
      await this.#until(() => !this.#pending.has(entry), STILL_QUEUED);
    } finally {
      if (this.#pending.has(entry)) this.#pending.set(entry, false);
    }
    if (entry.outcome !== "stored" || !entry.header) throw this.#failure(entry, "the message");
    return { header: entry.header, storedBy: entry.verdict?.storedBy ?? [] };
  }

  /** Queues a payload, and waits only while the queue is full. Throws if an earlier one failed. */
  async send(payload: Uint8Array | string): Promise<void> {
    this.#report("; this one was not queued");
    this.#enqueue(payload, false);
    await this.#until(() => this.#pending.size < QUEUE_MAX && this.#pendingBytes < QUEUE_BYTES_MAX, STILL_QUEUED);
  }

  /** Resolves once every queued message is stored. */
  async flush(): Promise<void> {
    await this.#until(() => !this.#pending.size, STILL_QUEUED);
    this.#report();
  }

  /** Flushes and closes. Throws if a message is not known to be stored. */
  async close({ flush = true } = {}): Promise<void> {
    if (this.#stop.signal.aborted) return;
    this.#closing = true;
    const fate = "pending messages that were sent may be stored, and the next publisher with this store finishes them";
    try {
      if (flush) await this.#until(() => !this.#pending.size, fate);
    } finally {
      await this.#end();
    }
    if (this.#pending.size) throw this.#error(`closed without a flush; ${fate}`);
    this.#report();
  }

  #enqueue(payload: Uint8Array | string, awaited: boolean): Entry {
    if (this.#closing) throw new ArgumentError("the publisher is closed");
    this.#requireRunning();
    const entry = new Entry(bytesOf(payload));
    this.#queue.push(entry);
    this.#pending.set(entry, awaited);
    this.#pendingBytes += entry.payload.length;
    this.#queued.notify();
    return entry;
  }

  async #run(): Promise<void> {
    try {
      for (;;) {
        await this.#writer.turn(this.#queue);
        this.#recovered = true;
        this.#progress.notify();
        await this.#queued.until(() => this.#queue.length > 0, this.#stop.signal);
      }
    } catch (cause) {
      this.#ended = { cause: this.#stop.signal.aborted ? "it was closed" : cause };
      this.#progress.notify();
    }
  }

  async #end(): Promise<void> {
    this.#stop.abort();
    await this.#running;
  }

  #settled(entries: Entry[]): void {
    for (const entry of entries) {
      const awaited = this.#pending.get(entry);
      if (this.#pending.delete(entry) && entry.outcome) {
        this.#pendingBytes -= entry.payload.length;
        this.#counts[entry.outcome]++;
      }
      if (entry.outcome === "stored" || awaited) continue;
      if (awaited === undefined) this.#warn(this.#failure(entry, "a message of an earlier run"));
      else this.#unreported ??= entry;
    }
    this.#progressAt = performance.now();
    this.#progress.notify();
  }

  async #until(reached: () => boolean, hint: string): Promise<void> {
    const startedAt = performance.now();
    while (!reached()) {
      this.#requireRunning();
      const leftMs = Math.max(startedAt, this.#progressAt) + this.#waitMs - performance.now();
      if (leftMs <= 0) {
        throw this.#error(
          `nothing was stored for ${this.#waitMs} ms (${this.#writer.trouble || "no answer"}); ${hint}`,
        );
      }
      await this.#progress.wait(leftMs);
    }
  }

  #requireRunning(): void {
    if (this.#ended) throw this.#error(`the publisher has ended: ${describe(this.#ended.cause)}`, 0, this.#ended);
  }

  #report(remark = ""): void {
    const entry = this.#unreported;
    this.#unreported = undefined;
    if (entry) throw this.#failure(entry, "an earlier message", remark);
  }

  #failure({ outcome, verdict }: Entry, which: string, remark = ""): PublishError {
    const fate = outcome === "refused" ? "was refused" : "may have been stored";
    return this.#error(`${which} ${fate}: ${verdict?.reason ?? ""}${remark}`, verdict?.code);
  }

  #error(text: string, verdictCode = 0, options?: ErrorOptions): PublishError {
    const counts = Object.entries(this.stats).map(([name, count]) => `${count} ${name}`);
    return new PublishError(`${this.topic}: ${text} [${counts.join(", ")}]`, verdictCode, options);
  }
}
