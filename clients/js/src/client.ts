/** `Client`: one key and one connection for any number of topics. */

import { connect } from "./connection.js";
import { listTopics, type TopicInfo } from "./directory.js";
import { ReaderKey } from "./encryption/reading.js";
import { ArgumentError, logWarning } from "./errors.js";
import { type HistoryOptions, type HistoryPage, readHistory } from "./history.js";
import type { SigningKey } from "./key.js";
import type { Message } from "./message.js";
import type { MessageOptions } from "./message-options.js";
import { checkedOwners, type Owners } from "./owners/check.js";
import type { ByPattern } from "./patterns.js";
import { newCommon, Publisher, type PublisherOptions, type PublisherStats, type Receipt } from "./publisher.js";
import { hasAnswered } from "./relay-state.js";
import { type ClientStatus, CLOSED, Health, healthOf, readStatus } from "./status.js";
import { type Store, storedKey } from "./store.js";
import { Subscriber, type SubscriberOptions } from "./subscriber.js";
import { lookUp } from "./table/look-up.js";
import type { TableOptions } from "./table/reader.js";
import { Table } from "./table/table.js";
import { unsentTopics } from "./unsent.js";
import { opening } from "./wait.js";

/** Beyond so many topics, the publisher that was used longest ago is closed if it is idle. */
const PUBLISHERS_MAX = 1024;

export type ClientOptions = Omit<PublisherOptions, "relay">;

interface Closable {
  close(): Promise<void>;
}

interface TopicPublisher {
  readonly opened: Promise<Publisher>;
  publisher?: Publisher;
  /** The calls that are under way, and those of them that wait for `opened`. */
  calls: number;
  early: number;
  /** The number of its last call among all of the client's. */
  usedAt: number;
}

function added(sum: PublisherStats, publisher: Publisher | undefined): PublisherStats {
  if (!publisher) return sum;
  const { stored, refused, unknown, pending } = publisher.stats;
  return {
    stored: sum.stored + stored,
    refused: sum.refused + refused,
    unknown: sum.unknown + unknown,
    pending: sum.pending + pending,
  };
}

export class Client {
  protected readonly options: PublisherOptions;
  protected readonly owners: Owners | undefined;
  protected readonly readerKey = new ReaderKey(() => this.#signingKey());
  readonly #publishers = new Map<string, TopicPublisher>();
  readonly #common = newCommon();
  readonly #readers = new Set<Closable>();
  /** What aborts the readers that still wait for a relay. */
  readonly #opening = new Set<AbortController>();
  /** Likewise the publishers. */
  readonly #openingPublishers = new Set<AbortController>();
  #keyIsStored: Promise<unknown> | undefined;
  readonly #recovering: Promise<void> | undefined;
  /** Aborts when `close` begins. */
  readonly #closing = new AbortController();
  readonly #health = new Health();
  /** The outcomes at the publishers that were closed for being idle. */
  #pastStats: PublisherStats = { stored: 0, refused: 0, unknown: 0, pending: 0 };
  #uses = 0;
  #closed = false;

  /** Begins to send what an earlier run has left in the store. Nothing else is sent until a topic is used. */
  constructor(
    readonly relay = connect(),
    { owners, ...options }: ClientOptions = {},
  ) {
    healthOf.set(this, this.#health);
    this.owners = owners === undefined ? owners : Object.fromEntries(checkedOwners(owners));
    this.options = { ...options, relay, owners: this.owners };
    this.#recovering = options.store && this.#recover(options.store).catch(options.onWarning ?? logWarning);
  }

  /** The messages of all topics by outcome. */
  get stats(): PublisherStats {
    return [...this.#publishers.values()].reduce((sum, { publisher }) => added(sum, publisher), this.#pastStats);
  }

  /** Returns what subscribers see as `message.sender`. */
  async sender(): Promise<string> {
    return (await this.#signingKey()).address;
  }

  /** Resolves once the payload is stored. After a timeout the message stays queued. */
  publish(topic: string, payload: Uint8Array | string, options?: MessageOptions): Promise<Receipt> {
    return this.withPublisher(topic, (publisher) => publisher.publish(payload, options));
  }

  /** Queues a payload, also in the store, and waits while the queue is full. Throws if an earlier one failed. */
  send(topic: string, payload: Uint8Array | string, options?: MessageOptions): Promise<void> {
    const entry = this.#publishers.get(topic);
    if (!entry?.publisher || entry.early || this.#closed) {
      return this.withPublisher(topic, (publisher) => publisher.send(payload, options));
    }
    // The call need not be counted, since its pending record keeps the publisher open.
    entry.usedAt = ++this.#uses;
    return entry.publisher.send(payload, options);
  }

  /** Resolves once the queued messages are stored: of every topic, or of one, with what the store has left of it. */
  async flush(topic?: string): Promise<void> {
    const flush = (publisher: Publisher): Promise<void> => publisher.flush();
    if (topic !== undefined) return this.withPublisher(topic, flush);
    await this.#recovering;
    await this.#each(flush);
  }

  /** Returns the newest stored messages of all senders, verified. A late arrival may enter a page that was read. */
  async history(topic: string, options: HistoryOptions = {}): Promise<HistoryPage> {
    this.#requireOpen();
    return readHistory(this.relay, topic, options, this.owners, this.readerKey);
  }

  /** Opens the table of a topic with `keep_latest`; resolves once it is current. It closes with the client at the latest. */
  table(topic: string, options: TableOptions = {}): Promise<Table> {
    const { onWarning = logWarning } = this.options;
    return this.adopt(
      (signal) => Table.open(this.relay, topic, { ...options, signal }, this.owners, this.readerKey, onWarning),
      options.signal,
    );
  }

  /** Returns the newest record of a key in a topic with `keep_latest`, verified. Throws `KeyErasedError` if it is erased. */
  async get(topic: string, key: string, options: TableOptions = {}): Promise<Message | undefined> {
    this.#requireOpen();
    return lookUp(this.relay, topic, key, options, this.owners, this.readerKey, this.options.onWarning ?? logWarning);
  }

  /** Publishes the deletion of a key. */
  delete(topic: string, key: string): Promise<Receipt> {
    return this.publish(topic, "", { key, deleted: true });
  }

  /** Returns the topics of a pattern whose names the relay knows and the token allows, in order of name. */
  async topics(pattern = "**", options: { signal?: AbortSignal } = {}): Promise<TopicInfo[]> {
    this.#requireOpen();
    return listTopics(this.relay, pattern, options.signal);
  }

  /** Opens a subscriber, which closes with the client at the latest. It has a position only with a `store` of its own. */
  subscribe(topic: string | ByPattern, options: SubscriberOptions = {}): Promise<Subscriber> {
    return this.adopt(
      (signal) => Subscriber.open(this.relay, topic, { ...this.owned(options), signal }, this.readerKey),
      options.signal,
    );
  }

  /** Returns whether it is connected, and how far behind. It waits 2 s by default for a relay's answer. */
  status(timeoutMs?: number): Promise<ClientStatus> {
    return readStatus(this.relay, [this, ...this.#readers], timeoutMs);
  }

  /** Closes what reads, then flushes and closes what publishes. Without a flush, calls that still connect fail. */
  async close({ flush = true } = {}): Promise<void> {
    this.#closing.abort();
    this.#health.fail(CLOSED);
    // Responders still publish meanwhile.
    while (this.#readers.size) await Promise.allSettled([...this.#readers].map((reader) => reader.close()));
    this.#closed = true;
    for (const stop of this.#opening) stop.abort(new ArgumentError("the client is closed"));
    for (const stop of flush ? [] : this.#openingPublishers) stop.abort(new ArgumentError("the client is closed"));
    await this.#recovering;
    await this.#each((publisher) => publisher.close({ flush }));
  }

  /** Returns a reader's options with the client's owners, which those of the reader add to. */
  protected owned<T extends { owners?: Owners | undefined }>(options: T): T {
    return this.owners
      ? { ...options, owners: { ...Object.fromEntries(checkedOwners(options.owners)), ...this.owners } }
      : options;
  }

  /** Opens something that is to close with the client. */
  protected async adopt<T extends Closable>(
    open: (signal: AbortSignal) => Promise<T>,
    signal?: AbortSignal,
  ): Promise<T> {
    this.#requireOpen();
    const stop = new AbortController();
    this.#opening.add(stop);
    const reader = await opening(stop, signal, () => open(stop.signal)).finally(() => this.#opening.delete(stop));
    const close = reader.close.bind(reader);
    reader.close = () => (this.#readers.delete(reader), close());
    this.#readers.add(reader);
    if (this.#closed) await reader.close();
    this.#requireOpen();
    return reader;
  }

  /** Calls keep their order, also while the topic's publisher opens. */
  protected async withPublisher<T>(
    topic: string,
    use: (publisher: Publisher) => Promise<T>,
    options = this.options,
  ): Promise<T> {
    this.#requireOpen();
    const publishers = this.#publishers;
    const entry = publishers.get(topic) ?? { opened: this.#open(topic, options), calls: 0, early: 0, usedAt: 0 };
    entry.calls++;
    const isNew = !entry.usedAt;
    entry.usedAt = ++this.#uses;
    if (isNew && publishers.set(topic, entry).size > PUBLISHERS_MAX) this.#closeIdle();
    try {
      if (!entry.publisher || entry.early) {
        entry.early++;
        entry.publisher = await entry.opened;
        entry.early--;
      }
      return await use(entry.publisher);
    } finally {
      entry.calls--;
      if (!entry.publisher && publishers.get(topic) === entry) publishers.delete(topic);
    }
  }

  async #signingKey(): Promise<SigningKey> {
    const { key, store = this.#common.memory } = this.options;
    return key ?? storedKey(store);
  }

  /** Closes idle publishers beyond the limit, those first that were used longest ago. */
  #closeIdle(): void {
    const publishers = this.#publishers;
    for (const [topic, { calls, publisher }] of [...publishers].sort(([, x], [, y]) => x.usedAt - y.usedAt)) {
      if (publishers.size <= PUBLISHERS_MAX) break;
      if (calls || !publisher || publisher.stats.pending) continue;
      publishers.delete(topic);
      this.#pastStats = added(this.#pastStats, publisher);
      publisher.close().catch(() => undefined); // its failures have gone to `onWarning`
    }
  }

  /** Opening a publisher finishes what is left of its topic, or does so once a relay answers. */
  async #recover(store: Store): Promise<void> {
    const options = { ...this.options, offline: true };
    const { key, onWarning = logWarning } = options;
    const openings = [];
    const warn = (error: Error): void => {
      if (!(this.#closed && error instanceof ArgumentError)) onWarning(error);
    };
    for await (const topic of unsentTopics(store, key, this.#closing.signal)) {
      if (!this.#closed) openings.push(this.withPublisher(topic, () => Promise.resolve(), options).catch(warn));
    }
    await Promise.all(openings);
  }

  async #open(topic: string, options: PublisherOptions): Promise<Publisher> {
    const { key, store = this.#common.memory } = options;
    // Once, or many topics would queue for the lock under which a new store gets its key.
    if (!key) await (this.#keyIsStored ??= storedKey(store).catch(() => undefined));
    // Once the client has reached a relay, a topic's first message outlasts an outage like any other.
    const offline = hasAnswered(this.relay) && { offline: options.offline ?? true };
    const stop = new AbortController();
    this.#openingPublishers.add(stop);
    const opened = Publisher.open(topic, { ...options, ...offline }, this.#common, stop.signal);
    return opened.finally(() => this.#openingPublishers.delete(stop));
  }

  /** Waits for all publishers, and then throws the first failure. */
  async #each(use: (publisher: Publisher) => Promise<void>): Promise<void> {
    const calls = [...this.#publishers.values()].map(({ opened }) => opened.then(use));
    await Promise.allSettled(calls);
    await Promise.all(calls);
  }

  #requireOpen(): void {
    if (this.#closed) throw new ArgumentError("the client is closed");
  }
}
