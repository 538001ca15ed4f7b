/**
 * `Subscriber`: the messages of a topic or of patterns, over restarts of either side.
 *
 * The position moves when `receive` returns a message, and is saved at the next `receive` or `ack`.
 * So the saved position never includes a message that the application has not handled.
 * Explicit acknowledgements put `PendingAcks` between the inbox and the position.
 * A pack stays at the front of the inbox until the application has got its last record.
 */

import { applyTo, PendingAcks } from "./acks.js";
import { type Content, contentsOf } from "./blob/read.js";
import type { Connection } from "./connection.js";
import { Decryption, type ReaderKey, refusalOf } from "./encryption/reading.js";
import { ArgumentError, requirePositive, StoreError } from "./errors.js";
import { logEvent, type SubscriberEvent } from "./events.js";
import { erasedOf } from "./excerpt-check.js";
import { Failover } from "./failover.js";
import { Inbox, type Queued } from "./inbox.js";
import { Message } from "./message.js";
import { type ByPattern, Patterns, warnOfWildcards } from "./patterns.js";
import { OwnerCheck, type Owners } from "./owners/check.js";
import { Position } from "./position.js";
import type { MessageRecord } from "./records.js";
import { SavedPosition } from "./saved-position.js";
import { Senders } from "./senders.js";
import { type Last, type StartMembers, startMembers } from "./start.js";
import { type ClientStatus, CLOSED, Health, healthOf, readStatus } from "./status.js";
import { type Store, valueName } from "./store.js";
import { Stream } from "./stream.js";
import { sweep } from "./sweep.js";
import { opening } from "./wait.js";
import { Witnesses } from "./witnesses.js";

/** The pause between attempts to save, while the store fails. */
const SAVE_PAUSE_MS = 1000;

export interface SubscriberOptions {
  /** Keeps the position, from which a later subscriber resumes. */
  store?: Store;
  /** Tells apart several positions in one store and topic, or first pattern. Each has one subscriber at a time. */
  name?: string;
  /**
   * Where to start without a saved position: at all stored messages (the default), after them, with the
   * `last` so many, or at a time. After the last two, stored messages come in the order of `Client.history`.
   * With a pattern it applies to each topic, in no order; one that appears later is read from its oldest message.
   */
  start?: "earliest" | "latest" | Last | Date;
  /** Called during `receive`, in order with the messages; by default `logEvent`. */
  onEvent?: (event: SubscriberEvent) => void;
  /** Pause between the first attempts to fetch missing messages: 5 s. */
  refillMs?: number;
  /** Aborts `subscribe`; it has no effect afterwards. */
  signal?: AbortSignal;
  /** Delivers only the messages of these addresses or public key fields; those of other keys count as handled. */
  senders?: readonly string[];
  /** As for `Client`. */
  owners?: Owners | undefined;
  /** What finishes a message: asking for the next one (the default), or only `ack` of it or of the subscriber. */
  ack?: "next" | "explicit";
}

/** Follows all lanes of a topic or of patterns, and reconnects for as long as it is open. */
export class Subscriber implements AsyncIterable<Message> {
  /** The topic, or the first pattern. */
  readonly topic: string;
  readonly #stop = new AbortController();
  readonly #inbox = new Inbox(this.#stop.signal);
  readonly #relays: Failover;
  readonly #position = new Position();
  readonly #senders: Senders;
  readonly #decryption: Decryption;
  readonly #onEvent: (event: SubscriberEvent) => void;
  readonly #acks: PendingAcks | undefined;
  readonly #health = new Health(
    () => [this.#relays.current.http, "subscribe"],
    () => this.#stream?.lagMs(Math.min(this.#acks?.firstMs ?? this.#inHandMs, this.#inbox.oldestMs)) ?? 0,
  );
  #stream: Stream | undefined;
  /** What is left of the first message of the inbox, the next one last. */
  #contents: Content[] | undefined;
  /** Set while that message is being decrypted, which may outlast a `receive`; and until its failure is thrown. */
  #decrypting: { error?: unknown } | undefined;
  /** The timestamp of the message that is being handled. */
  #inHandMs = Infinity;
  #saved: SavedPosition | undefined;
  #sweeping: Promise<void> | undefined;
  #failure: { error: unknown } | undefined;
  /** While the store fails, when it is tried again; otherwise 0. */
  #saveAt = 0;
  #receiving = false;
  #closed = false;

  /** Resolves once a relay has taken the subscription. It waits out an outage of a connection that has worked. */
  static async open(
    relay: Connection,
    topic: string | ByPattern,
    options: SubscriberOptions,
    key: ReaderKey,
  ): Promise<Subscriber> {
    const { start = "earliest", refillMs = 5000, onEvent = logEvent } = options;
    requirePositive({ refillMs });
    const members = startMembers(start);
    const pattern = (topic as Partial<ByPattern> | undefined)?.pattern;
    const subscriber = new Subscriber(
      pattern === undefined ? (topic as string) : new Patterns(pattern),
      relay,
      onEvent,
      options,
      key,
    );
    try {
      await opening(subscriber.#stop, options.signal, async () => {
        const resumed = options.store && (await subscriber.#restore(options.store, options.name ?? ""));
        await subscriber.#subscribe(resumed ? undefined : members, Witnesses.of(relay), refillMs);
        subscriber.#sweeping = options.store && sweep(options.store, Date.now, subscriber.#stop.signal);
      });
    } catch (error) {
      await subscriber.close();
      throw error;
    }
    return subscriber;
  }

  private constructor(
    topic: string | Patterns,
    relay: Connection,
    onEvent: (event: SubscriberEvent) => void,
    { senders, owners, store, ack = "next" }: SubscriberOptions,
    key: ReaderKey,
  ) {
    if (!["next", "explicit"].includes(ack)) throw new ArgumentError('ack must be "next" or "explicit"');
    this.#acks = ack === "explicit" ? new PendingAcks(this.#position) : undefined;
    healthOf.set(this, this.#health);
    this.#relays = new Failover(relay, topic, this.#stop.signal);
    this.#relays.patient = true;
    this.topic = typeof topic === "string" ? topic : (topic.texts[0] ?? "");
    if (typeof topic === "string") warnOfWildcards(topic);
    const check = owners && new OwnerCheck(relay, this.#relays, owners, store);
    this.#senders = new Senders(senders, check);
    this.#decryption = new Decryption(relay, this.#relays, check, key);
    this.#onEvent = onEvent;
  }

  /**
   * Returns the next message, or undefined after the timeout or once closed. The previous message
   * counts as handled, unless acknowledgements are explicit.
   */
  async receive(timeoutMs = Infinity): Promise<Message | undefined> {
    if (!(timeoutMs >= 0)) throw new ArgumentError("the timeout must be 0 or more milliseconds");
    if (this.#receiving) throw new ArgumentError("another receive() is still waiting");
    [this.#receiving, this.#inHandMs] = [true, Infinity];
    try {
      return await this.#next(performance.now() + timeoutMs);
    } finally {
      this.#receiving = false;
    }
  }

  /** Leaving the loop neither acknowledges the last message nor closes the subscriber. */
  async *[Symbol.asyncIterator](): AsyncGenerator<Message, void> {
    for (let message; (message = await this.receive());) yield message;
  }

  /** Marks every message received so far as handled, and saves the position. */
  ack(): Promise<void> {
    this.#inHandMs = Infinity;
    return this.#acknowledge(() => this.#acks?.acknowledge());
  }

  /** Returns whether it is connected, and how far behind; see `Client.status`. */
  status(timeoutMs?: number): Promise<ClientStatus> {
    return readStatus(this.#relays.current.http.connection, [this], timeoutMs);
  }

  async #acknowledge(mark: () => void, lazily?: boolean): Promise<void> {
    if (this.#closed) throw new ArgumentError("the subscriber is closed");
    mark();
    await this.#saved?.save(this.#stop.signal, lazily);
  }

  /** Closes without acknowledging the last message. */
  async close(): Promise<void> {
    this.#closed = true;
    this.#health.fail(CLOSED);
    this.#stop.abort();
    this.#inbox.changed.notify();
    await Promise.all([this.#saved?.unlock(), this.#sweeping]);
  }

  async #restore(store: Store, name: string): Promise<boolean> {
    const kind = this.#relays.patterns ? "pattern-position" : "position";
    const value = valueName(kind, await this.#relays.network(), this.topic, name);
    this.#saved = new SavedPosition(this.#position, store, value);
    await this.#saved.lock(this.#stop.signal);
    const resumed = await this.#saved.load();
    const texts = this.#relays.patterns?.texts;
    if (texts) this.#position.setScope(parseInt(valueName("", ...texts).slice(-12), 16));
    return resumed;
  }

  async #subscribe(start: StartMembers | undefined, witnesses: Witnesses, refillMs: number): Promise<void> {
    const relays = this.#relays;
    const stream = new Stream(relays, this.#position, this.#inbox, this.#senders, witnesses, start, this.#health);
    this.#stream = stream;
    this.#background(stream.run());
    while (!relays.opened) {
      if (this.#failure) throw this.#failure.error;
      await this.#inbox.changed.wait();
    }
    await this.#senders.owners?.open(this.topic);
    if (relays.all.length > 1) {
      this.#background(stream.driver.check());
      this.#background(stream.watch());
    }
    await this.#saved?.save(this.#stop.signal);
    this.#background(stream.driver.refill(refillMs));
    if (this.#acks) this.#background(this.#acks.watch(() => stream.retentionMs, this.#stop.signal));
  }

  #background(task: Promise<never>): void {
    task.catch((error: unknown) => {
      if (!this.#stop.signal.aborted) this.#health.fail(error);
      this.#failure ??= { error };
      this.#stop.abort();
      this.#inbox.changed.notify();
    });
  }

  async #next(deadline: number): Promise<Message | undefined> {
    while (!this.#closed) {
      const item = this.#inbox.peek();
      // Events that follow each other share a write: a topic may have a gap for each of thousands of senders.
      const saveInMs = this.#saved?.behind ? this.#saveAt - performance.now() : Infinity;
      if ((!item || item.type === "record") && saveInMs <= 0) {
        await this.#saveOrReport();
        continue;
      }
      if (this.#decrypting && "error" in this.#decrypting) {
        const { error } = this.#decrypting;
        this.#decrypting = undefined; // the next call tries again, since the reader may have been added
        throw this.#failure?.error ?? error;
      }
      if (item && !this.#decrypting) {
        const message = this.#deliver(item);
        if (message) return message;
        continue;
      }
      if (this.#failure && !this.#decrypting) throw this.#failure.error;
      const leftMs = deadline - performance.now();
      if (leftMs <= 0) break;
      await this.#inbox.changed.wait(Math.min(leftMs, saveInMs));
    }
    return undefined;
  }

  /** A position that is not saved costs repeats after a restart, whereas an error would end the reader's loop. */
  async #saveOrReport(): Promise<void> {
    const startedAt = performance.now();
    try {
      await this.#saved?.save(this.#stop.signal, true);
      this.#saveAt = 0;
    } catch (error) {
      if (!(error instanceof StoreError)) throw error;
      const [first, now] = [!this.#saveAt, performance.now()];
      // An attempt may wait for a lock, and messages wait meanwhile.
      this.#saveAt = now + Math.max(SAVE_PAUSE_MS, 10 * (now - startedAt));
      if (first && !this.#closed) this.#onEvent({ type: "unsaved", error });
    }
  }

  /** Applies the first item of the inbox to the position. */
  #deliver(item: Queued): Message | undefined {
    if (item.type === "record") return this.#nextOf(item);
    if (item.type === "passed" || item.type === "lane" || item.type === "progress") {
      if (this.#acks) this.#acks.add(item);
      else applyTo(this.#position, item);
      this.#inbox.shift();
      return undefined;
    }
    this.#inbox.shift();
    // Relays repeat it on every connection, as they do a contested message.
    if (item.type === "missed" && item.lossId && !this.#position.contested.add({ contentId: item.lossId }))
      return undefined;
    if (!("lane" in item) || item.type === "refused") this.#onEvent(item);
    else if (this.#senders.owns(item.lane) !== false && !this.#senders.owners?.hides(item.lane)) this.#onEvent(item);
    return undefined;
  }

  /** Returns the records of a message that the position has not passed, the next one last; undefined if it has to wait. */
  #unpack(record: MessageRecord): Content[] | undefined {
    const contents = contentsOf(record.payload ?? [], this.#position.openPacks.get(record.header.contentId)).reverse();
    if (!this.#decryption.concerns(record, contents)) return contents;
    this.#decrypting = {};
    void this.#decryption
      .open(record, contents)
      .then(
        (clear) => ([this.#contents, this.#decrypting] = [clear, undefined]),
        (error: unknown) => (this.#decrypting = { error }),
      )
      .then(() => {
        this.#inbox.changed.notify();
      });
    return undefined;
  }

  /** Returns the next record of a signed message that the position has not passed. */
  #nextOf(record: MessageRecord): Message | undefined {
    const { header, late, topic } = record;
    const contents = (this.#contents ??= this.#unpack(record));
    if (!contents) return undefined;
    const gap = contents.length < 2 && erasedOf(record);
    if (!contents.length) {
      this.#deliver({ type: "passed", record });
      this.#contents = undefined;
      if (gap) this.#onEvent(gap);
      return undefined;
    }
    // A pack stays open until its gap is reported, or a restart would lose the gap.
    const to = contents.at(-2)?.index ?? (gap ? (contents[0]?.index ?? 0) + 1 : Infinity);
    const mark = this.#acks?.give(record, to);
    if (!mark) this.#position.passTo(record, to);
    const content = contents.pop() as Content;
    const message = new Message(header, content, late, topic.name);
    if (to === Infinity) {
      this.#inbox.shift();
      this.#contents = undefined;
    }
    if (content.failure) {
      mark?.();
      this.#onEvent(refusalOf(message, content.failure));
      return undefined;
    }
    this.#inHandMs = header.timestamp;
    // Not enumerable, so that the message can still be cloned for a worker thread.
    return mark ? Object.defineProperty(message, "ack", { value: () => this.#acknowledge(mark, true) }) : message;
  }
}
