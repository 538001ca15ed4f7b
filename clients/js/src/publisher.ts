/** `Publisher`: payloads in, stored messages out, in order and once. */

import { Activity } from "./activity.js";
import { Slab } from "./blob/slab.js";
import { type Draft, draftOf, draftsOf, optionsOf } from "./blob/write.js";
import type { Connection } from "./connection.js";
import { type Entry, type Outcome, plainEntry } from "./entry.js";
import {
  ArgumentError,
  describe,
  logWarning,
  PublishError,
  RefusedError,
  RemoteError,
  requirePositive,
  StoreError,
  UnreachableError,
} from "./errors.js";
import { browserIsOnline, Failover } from "./failover.js";
import type { Header } from "./header.js";
import { SigningKey } from "./key.js";
import { LaneWriter, type LaneWriterOptions, REFUSED_PAUSE_MS } from "./lane-writer.js";
import type { MessageOptions } from "./message-options.js";
import { Orphans } from "./orphans.js";
import type { Owners } from "./owners/check.js";
import { prover } from "./proof-file.js";
import { covers } from "./patterns.js";
import { QueueLimit } from "./queue-limit.js";
import type { Queued } from "./queued.js";
import { hasAnswered } from "./relay-state.js";
import { replicaOptions } from "./replicas.js";
import { Spool } from "./spool.js";
import { memoryStore, type Store, storedKey, storing, valueName } from "./store.js";
import { sweep } from "./sweep.js";
import { after, Condition, opening } from "./wait.js";

const WAIT_MS = 60_000;
/** How long moving bytes or busy refusals count as progress while nothing is stored. */
const IN_TRANSIT_MS_MAX = 256_000;
/** A message that has not reached the saved outbox by then is saved with the queue. */
const UNSAVED_MS_MAX = 20;
/** How long an empty queue keeps its slot in the store. */
const LINGER_MS = 500;
/** Between two attempts while the store fails. */
const FAULT_PAUSE_MS = 1000;
const STILL_QUEUED = "the messages stay queued: call flush() to wait again, and do not publish them a second time";

export interface PublisherOptions {
  relay: Connection;
  /** Keeps the last sequence and the messages that are not stored yet, and the key unless `key` is given. */
  store?: Store;
  /** By default the store's key, or a new one without a store. */
  key?: SigningKey;
  /** A message counts as stored when so many relays have synced it: by default 2 in a cluster, and otherwise 1. */
  replicas?: number;
  /** The peer ids whose signatures count; by default the relay and the peers that it names. */
  trustedRelays?: readonly string[];
  /** The topics or patterns whose payloads the application encrypts. To others that are declared encrypted, nothing is sent. */
  encrypted?: readonly string[];
  /**
   * The address of the owner of each of some topics. There, a message counts only if the newest version of the owner's
   * signed policy admits its sender, or the owner's closure lists it; others are reported as `refused`. If that policy
   * lists readers, messages are encrypted for them, and `key` decrypts those of a reader.
   */
  owners?: Owners | undefined;
  /** How long a call waits while no message is stored: 60 s, or five minutes while relays answer that they are busy. */
  waitMs?: number;
  /** The wall clock in Unix milliseconds. If it is wrong, the relay's time is used. */
  clock?: () => number;
  /** Gets the start of each outage, a wrong clock, and failed messages that no call waits for; logs a line. */
  onWarning?: (error: Error) => void;
  /**
   * Whether a topic can be opened when no relay can be reached. By default once a relay has answered; and in a browser,
   * if the store has been used with these relays before or the browser knows that it is offline.
   */
  offline?: boolean;
  /** Whether `send` puts waiting records into one signed message. By default once the client is busy, if the topic allows it. */
  pack?: boolean;
}

/** Confirms that a message is on a relay's disk. */
export interface Receipt {
  readonly header: Header;
  /** Its sequence in its lane. */
  readonly seq: number;
  /** The `header.contentId` that its readers see. */
  readonly contentId: string;
  /** The peer ids of the relays that have signed for it; empty if one relay's word was enough. */
  readonly storedBy: readonly string[];
  /**
   * Returns a file for `luxrelay verify`, with the storage receipts. Give it the payload, or null to leave that out.
   * Of an encrypted message it has the ciphertext, and with `disclose` also the key that opens this message alone.
   */
  proof(payload: Uint8Array | string | null, options?: { disclose?: boolean }): string;
}

/** Messages by outcome; `pending` ones have none yet. */
export type PublisherStats = Readonly<Record<Outcome | "pending", number>>;

/** Publishers of one key object take turns even without a store. */
const storesOfKeys = new WeakMap<SigningKey, Store>();

/** What the publishers of one client share. */
export interface Common {
  /** Without a store, it keeps key and sequences, but no queue, since nothing could read that later. */
  readonly memory: Store;
  readonly activity: Activity;
}

export const newCommon = (): Common => ({ memory: memoryStore(), activity: new Activity() });

function isPending({ parts }: Entry): boolean {
  return parts[0]?.isAwaited !== undefined;
}

/** Publishes to one topic of a `Client`, in its key's lane, and retries for as long as it is open. */
export class Publisher {
  /** The id of the lane. */
  readonly lane: string;
  /** What subscribers see as `message.sender`. */
  readonly sender: string;
  readonly #writer: LaneWriter;
  readonly #stop: AbortController;
  readonly #waitMs: number;
  readonly #warn: (error: Error) => void;
  readonly #relays: Failover;
  readonly #store: Store;
  readonly #spool: Spool;
  readonly #orphans: Orphans;
  /** The name of the value that says which network these relays had last. */
  readonly #networkName: string;
  readonly #counts = { stored: 0, refused: 0, unknown: 0, pending: 0 };
  readonly #queued = new Condition();
  /** Notified when the records that wait for more are to leave. */
  readonly #urged = new Condition();
  readonly #progress = new Condition();
  readonly #slab = new Slab();
  readonly #limit = new QueueLimit();
  readonly #activity: Activity;
  /** The message of each record whose `publish` has yet to look at its outcome. */
  readonly #outcomes = new WeakMap<Queued, Entry>();
  /** How many calls wait for an outcome or for room. */
  #waiters = 0;
  #running: Promise<void> | undefined;
  #pendingBytes = 0;
  #progressAt = 0;
  /** Whether `open` need wait no longer for the messages of earlier runs. */
  #recovered = false;
  #cancelSave: (() => void) | undefined;
  #closing = false;
  #ended: { cause: unknown } | undefined;
  /** The last failure of the store, or malformed answer, that a second attempt did not overcome. */
  #fault: Error | undefined;
  #sweeping: Promise<void> | undefined;
  /** The failed messages that no call has reported, and how many records they have. */
  #unreported: Entry[] = [];
  #unreportedRecords = 0;

  /** Opens a publisher, after finishing the messages that an earlier one has left in the store. */
  static async open(
    topic: string,
    options: PublisherOptions,
    { memory, activity } = newCommon(),
    signal?: AbortSignal,
  ): Promise<Publisher> {
    const { relay, waitMs = WAIT_MS, clock = Date.now, onWarning = logWarning } = options;
    requirePositive({ waitMs });
    if (options.key !== undefined && !(options.key instanceof SigningKey))
      throw new ArgumentError("key must be a SigningKey");
    const replicas = replicaOptions(options.replicas, options.trustedRelays);
    const { encrypted = [] } = options;
    if (!Array.isArray(encrypted) || !encrypted.every((each) => typeof each === "string"))
      throw new ArgumentError("encrypted must be a list of topics or patterns");
    const stop = new AbortController();
    const relays = new Failover(relay, topic, stop.signal, "publish", clock);
    const encrypts = encrypted.some((pattern) => covers(pattern, topic));
    if (options.key && !options.store && !storesOfKeys.has(options.key)) storesOfKeys.set(options.key, memory);
    const store = options.store ?? (options.key && storesOfKeys.get(options.key)) ?? memory;
    return opening(stop, signal, async () => {
      const key = options.key ?? (await storedKey(store, stop.signal));
      const writing = {
        key,
        keyIsShared: !!options.key,
        replicas,
        encrypts,
        owner: options.owners && Object.hasOwn(options.owners, topic) ? options.owners[topic] : undefined,
        pack: options.pack,
        activity,
        store,
        clock,
        warn: onWarning,
      };
      const publisher = new Publisher(topic, stop, waitMs, relays, !!options.store, writing);
      try {
        await (options.offline && hasAnswered(relay) ? publisher.#openOrQueue() : publisher.#open(options));
        publisher.#sweeping = sweep(store, clock, stop.signal);
      } catch (error) {
        const cause = publisher.#ended?.cause ?? publisher.#fault;
        await publisher.#end();
        throw cause ?? error;
      }
      return publisher;
    });
  }

  private constructor(
    readonly topic: string,
    stop: AbortController,
    waitMs: number,
    relays: Failover,
    durable: boolean,
    options: Omit<LaneWriterOptions, "settled" | "handedOver" | "idle">,
  ) {
    this.#stop = stop;
    this.#waitMs = waitMs;
    this.#relays = relays;
    this.#store = options.store;
    this.#warn = options.warn;
    this.#activity = options.activity;
    const idle = async (timeoutMs: number): Promise<void> => {
      this.#markRecovered(); // what is left waits for another token, and `open` must not
      if (!this.#spool.entries.length) await this.#queued.wait(timeoutMs, stop.signal);
      await relays.pause(0);
    };
    const handedOver = (entries: Entry[]): void => {
      this.#settled(entries.filter(isPending));
    };
    this.#writer = new LaneWriter(relays, { ...options, settled: this.#settled.bind(this), handedOver, idle });
    this.lane = this.#writer.lane;
    this.sender = options.key.address;
    this.#networkName = valueName("network", ...relays.all.map(({ http }) => http.url).sort());
    const place = { store: options.store, name: valueName("queue", this.lane), owner: { topic, lane: this.lane } };
    this.#spool = new Spool(durable ? place : undefined);
    this.#orphans = new Orphans(place, this.#spool, stop.signal, this.#queued.notify.bind(this.#queued), options.warn);
  }

  get stats(): PublisherStats {
    return { ...this.#counts };
  }

  /** Resolves once a relay has stored the payload. After a timeout the message stays queued. */
  async publish(payload: Uint8Array | string, options?: MessageOptions): Promise<Receipt> {
    const record = this.#enqueue(payload, options, true);
    this.#cancelSave ??= after(UNSAVED_MS_MAX, () => {
      this.#cancelSave = undefined;
      this.#spool.save().catch(this.#warn);
    });
    try {
      await this.#until(() => this.#outcomes.has(record), STILL_QUEUED);
    } finally {
      record.isAwaited &&= false;
    }
    const entry = this.#outcomes.get(record) as Entry;
    if (entry.outcome !== "stored" || !entry.header) throw this.#failure([entry], "the message");
    const { header } = entry;
    const receipt = { header, seq: header.seq, contentId: header.contentId, storedBy: entry.verdict?.storedBy ?? [] };
    const members = {
      topic: this.topic,
      boundNetwork: this.#writer.boundNetwork || null,
      storage: entry.verdict?.storage,
    };
    // Not enumerable, so that a receipt can still be cloned and posted to another thread.
    return Object.defineProperty(receipt, "proof", { value: prover(header, entry, members) }) as Receipt;
  }

  /** Queues a payload, also in the store, and waits while the queue is full. Throws if an earlier one failed. */
  async send(payload: Uint8Array | string, options?: MessageOptions): Promise<void> {
    if (this.#unreported.length) this.#report(draftOf(this.#slab, payload, options));
    this.#enqueue(payload, options, false);
    try {
      if (this.#spool.isDurable) await this.#spool.save();
    } catch (cause) {
      throw this.#error(`${describe(cause)}; ${STILL_QUEUED}`, 0, { cause });
    }
    if (!this.#hasRoom()) await this.#until(this.#hasRoom, STILL_QUEUED);
  }

  /** Returns whether the policy of the topic's named owner lists readers. */
  isEncrypted(signal: AbortSignal): Promise<boolean> {
    return this.#writer.encryption.isEncrypted(signal);
  }

  /** Resolves once every queued message is stored. */
  async flush(): Promise<void> {
    await this.#until(() => !this.#counts.pending, STILL_QUEUED);
    this.#report();
  }

  /** Flushes and closes. Throws if a message is not known to be stored. */
  async close({ flush = true } = {}): Promise<void> {
    if (this.#stop.signal.aborted) return;
    this.#closing = true;
    const fate = "pending messages may be stored, and the next publisher with this store finishes them";
    try {
      if (flush) await this.#until(() => !this.#counts.pending, fate);
    } finally {
      await this.#end();
    }
    if (this.#counts.pending) throw this.#error(`closed without a flush; ${fate}`);
    this.#report();
  }

  readonly #hasRoom = (): boolean => this.#limit.hasRoom(this.#counts.pending, this.#pendingBytes);

  #enqueue(payload: Uint8Array | string, options: MessageOptions | undefined, isAwaited: boolean): Queued {
    if (this.#closing) throw new ArgumentError("the publisher is closed");
    this.#requireRunning();
    const record = this.#spool.add(draftOf(this.#slab, payload, options));
    record.isAwaited = isAwaited;
    if (!this.#counts.pending++) this.#limit.update(0);
    this.#pendingBytes += record.bytes;
    this.#activity.queued(isAwaited);
    this.#queued.notify();
    if (this.#urged.hasWaiters && this.#writer.lingerMs(this.#counts.pending, this.#pendingBytes) <= 0)
      this.#urged.notify();
    return record;
  }

  async #open({ offline }: PublisherOptions): Promise<void> {
    const known = await this.#loadNetwork();
    const online = browserIsOnline();
    let connected = false;
    try {
      if (!((offline ?? true) && online === false)) await this.#connect();
      connected = this.#relays.opened;
    } catch (error) {
      if (!(error instanceof UnreachableError && (offline ?? (online && known)))) throw error;
      this.#warn(error);
    }
    await this.#start(connected ? undefined : () => this.#connectLater());
  }

  /** Opens on a connection that has worked: an outage does not fail this, and messages are queued meanwhile. */
  async #openOrQueue(): Promise<void> {
    await this.#loadNetwork();
    this.#relays.opened = true;
    let attempt: Promise<void> | undefined = this.#connect();
    const outage = await this.#relays.outageDuring(attempt);
    if (!outage) return this.#start();
    this.#writer.trouble = outage.message;
    const started = this.#start(async () => {
      for (;;) {
        try {
          await (attempt ?? this.#connect());
          return;
        } catch (error) {
          attempt = undefined;
          if (!(error instanceof RefusedError)) throw error;
          await this.#refuseQueue(error);
          await this.#queued.until(() => this.#spool.entries.length > 0, this.#stop.signal);
        }
      }
    });
    this.#warn(outage);
    return started;
  }

  /** Fails the messages that were queued before the lane was found; no relay has been offered them. */
  async #refuseQueue(cause: RefusedError): Promise<void> {
    const entries = this.#spool.removeUpTo(Infinity).map(plainEntry);
    for (const entry of entries) [entry.outcome, entry.cause] = ["refused", cause];
    // First, or the next publisher could send a message that was called refused.
    await this.#spool.save().catch(this.#warn);
    this.#settled(entries);
    await this.#spool.leave();
  }

  async #loadNetwork(): Promise<string> {
    const name = this.#networkName;
    return (this.#spool.network = (await storing(name, () => this.#store.get(name))) ?? "");
  }

  /** Starts to send; with `connect`, only once that has succeeded. */
  async #start(connect?: () => Promise<void>): Promise<void> {
    this.#running = this.#run(connect);
    if (!connect) await this.#until(() => this.#recovered, "an earlier run's messages stay in the store");
  }

  async #connect(): Promise<void> {
    const [name, spool] = [this.#networkName, this.#spool];
    const network = await this.#relays.network();
    // Without a lock, so it may fail beside an equal write; only an opening without a relay reads it.
    if (network !== spool.network) await storing(name, () => this.#store.set(name, network)).catch(() => undefined);
    spool.network = network;
    await this.#writer.open(network);
    await this.#orphans.settle();
  }

  async #run(connect?: () => Promise<void>): Promise<void> {
    this.#relays.opened = true;
    try {
      for (let faults = 0; ;) {
        try {
          await connect?.();
          connect = undefined;
          await this.#serve(() => (faults = 0));
        } catch (error) {
          if (this.#stop.signal.aborted || !(error instanceof StoreError || error instanceof RemoteError)) throw error;
          // The second attempt takes a lost lock again, so only its failure concerns the application.
          if (!faults++) continue;
          if (faults === 2) this.#warn(error);
          this.#fault = error;
          this.#progress.notify();
          await this.#relays.pause(FAULT_PAUSE_MS);
        }
      }
    } catch (cause) {
      this.#ended = { cause: this.#stop.signal.aborted ? "it was closed" : cause };
      this.#progress.notify();
    }
  }

  /** Takes turns until something fails. */
  async #serve(onProgress: () => void): Promise<never> {
    const [own, orphans, { signal }] = [this.#spool, this.#orphans, this.#stop];
    const hasWork = (): boolean => own.entries.length + orphans.spools.length > 0;
    for (;;) {
      await this.#linger();
      await this.#writer.turn([...orphans.spools, own]);
      await orphans.leave();
      if (!orphans.spools.length) this.#markRecovered();
      if (!hasWork()) await orphans.scan();
      onProgress();
      if (!hasWork()) await this.#queued.wait(LINGER_MS, signal);
      if (!hasWork()) await own.leave();
      await this.#queued.until(hasWork, signal);
    }
  }

  /** Lets records gather for a pack, unless a call waits for them. */
  async #linger(): Promise<void> {
    const lingerMs = this.#waiters ? 0 : this.#writer.lingerMs(this.#counts.pending, this.#pendingBytes);
    if (lingerMs > 0) await this.#urged.wait(lingerMs, this.#stop.signal);
  }

  /** Nothing has been offered to a relay yet, so a refusal leaves the queue as it is. */
  async #connectLater(): Promise<void> {
    for (this.#writer.trouble = "no relay has answered yet"; ;) {
      try {
        await this.#connect();
        return;
      } catch (error) {
        if (!(error instanceof RefusedError)) throw error;
        if (this.#writer.trouble !== error.message) this.#warn(error);
        this.#writer.trouble = error.message;
        await this.#relays.pause(REFUSED_PAUSE_MS);
      }
    }
  }

  #markRecovered(): void {
    this.#recovered = true;
    this.#progress.notify();
  }

  async #end(): Promise<void> {
    this.#stop.abort();
    this.#cancelSave?.();
    await Promise.all([this.#running, this.#sweeping]);
    await Promise.all([this.#spool.leave(true), this.#orphans.leave(true)].map((left) => left.catch(this.#warn)));
  }

  #settled(entries: Entry[]): void {
    const storedBefore = this.#counts.stored;
    for (const entry of entries) {
      const [first] = entry.parts;
      const awaited = first?.isAwaited;
      if (first && awaited) this.#outcomes.set(first, entry);
      if (isPending(entry)) this.#count(entry);
      if (entry.outcome === "stored" || awaited) continue;
      // At once, because the store forgets it now, and the next call may never come.
      this.#warn(this.#failure([entry], awaited === undefined ? "a message of an earlier run" : "a message"));
      if (awaited === undefined || this.#unreportedRecords >= this.#limit.largest) continue;
      this.#unreported.push(entry);
      this.#unreportedRecords += entry.parts.length;
    }
    this.#limit.update(this.#counts.stored - storedBefore);
    this.#progressAt = performance.now();
    this.#progress.notify();
  }

  /** Takes the records of a message off those that are pending. */
  #count({ parts, outcome = "unknown" }: Entry): void {
    for (const record of parts) {
      record.isAwaited = undefined;
      this.#pendingBytes -= record.bytes;
    }
    this.#counts.pending -= parts.length;
    this.#counts[outcome] += parts.length;
    this.#activity.ended(parts.length);
  }

  async #until(reached: () => boolean, hint: string): Promise<void> {
    const [startedAt, earlier] = [performance.now(), this.#fault];
    while (!reached()) {
      this.#requireRunning();
      const cause = this.#fault;
      if (cause && cause !== earlier) throw this.#error(`${cause.message}; ${hint}`, 0, { cause });
      const since = Math.max(startedAt, this.#progressAt);
      // A time that the application has chosen is kept, however busy the relay is.
      const busyAt = this.#waitMs === WAIT_MS ? this.#writer.congestion.busyAt : 0;
      const { uplink } = this.#relays.current.http.state;
      const movedAt = Math.min(Math.max(uplink.movedAt, busyAt), since + IN_TRANSIT_MS_MAX);
      const leftMs = Math.max(since, movedAt) + this.#waitMs - performance.now();
      if (leftMs <= 0) {
        throw this.#error(
          `nothing was stored for ${this.#waitMs} ms (${this.#writer.trouble || "no answer"}); ${hint}`,
        );
      }
      this.#waiters++;
      this.#urged.notify();
      await this.#progress.wait(leftMs);
      this.#waiters--;
    }
  }

  #requireRunning(): void {
    if (this.#ended) throw this.#error(`the publisher has ended: ${describe(this.#ended.cause)}`, 0, this.#ended);
  }

  /** Throws for the failed messages of `send`; the record of a call that this ends is given back too. */
  #report(own?: Draft): void {
    const entries = this.#unreported.splice(0);
    this.#unreportedRecords = 0;
    if (entries.length) throw this.#failure(entries, "an earlier message", own);
  }

  /** Returns the error that names the first of these messages, and gives all of them back. */
  #failure(entries: Entry[], which: string, own?: Draft): PublishError {
    const remark = own ? "; this one was not queued, and is the last of the payloads" : "";
    const { outcome, verdict, cause, holders = [] } = entries[0] ?? {};
    const silent = [...holders].filter(Boolean).join(" or ");
    const doubt = silent && ` by ${silent}, which did not confirm it; a later attempt was refused`;
    const fate = outcome === "refused" ? "was refused" : `may have been stored${doubt}`;
    const why = cause?.message ?? verdict?.reason ?? "";
    const error = this.#error(`${which} ${fate}: ${why}${remark}`, verdict?.code, cause && { cause });
    const given = entries.flatMap<Draft>(({ parts, payload, clear = payload }) =>
      parts.length ? parts : draftsOf(clear),
    );
    if (own) given.push(own);
    error.budget = verdict?.budget;
    error.payloads = given.map(({ payload }) => payload.slice());
    error.options = given.map(optionsOf);
    return error;
  }

  #error(text: string, verdictCode = 0, options?: ErrorOptions): PublishError {
    const counts = Object.entries(this.stats).map(([name, count]) => `${count} ${name}`);
    return new PublishError(`${this.topic}: ${text} [${counts.join(", ")}]`, verdictCode, options);
  }
}
