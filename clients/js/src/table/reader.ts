/** `TableReader`: verifies the pages of all relays for one topic, and merges the records that the application admits. */

import { isRetry } from "../blob/envelope.js";
import { rowsOf } from "../blob/pack.js";
import { type Content, contentOf, recordOf } from "../blob/read.js";
import { agreedOffsetMs } from "../clock.js";
import type { Connection } from "../connection.js";
import { Decryption, type ReaderKey } from "../encryption/reading.js";
import { RemoteError } from "../errors.js";
import { Failover } from "../failover.js";
import { CLOCK_ERROR_MS_MAX, type Gateway } from "../gateway.js";
import { cursorOf, Message } from "../message.js";
import { OwnerCheck, type Owners } from "../owners/check.js";
import type { OwnerPolicy } from "../owners/policy.js";
import { allOf, type MessageRecord, verifiedRecords } from "../records.js";
import { Senders } from "../senders.js";
import { nextTask } from "../wait.js";
import { TableMerge, type Version } from "./merge.js";
import { isListed, type PageEntry, type TablePage } from "./page.js";

/** An honest relay shows no record that is dated later than this after its clock. */
const AHEAD_MS = 1000;
/** Of one relay, the entries that wait for their time. Other relays show the rest when they are due. */
const WAITING_MAX = 1024;
const CACHED_RECORDS_MAX = 262_144;
/** A record counts as so many bytes of payload in that limit. */
const RECORD_BYTES = 256;
/** Verifying a large table would otherwise freeze a page. */
const BUSY_MS_MAX = 10;

export interface TableOptions {
  /** Only the records of these addresses or public key fields count. */
  senders?: readonly string[];
  /** Aborts the call; it has no effect afterwards. */
  signal?: AbortSignal;
}

/** A signed message with an empty excerpt for its blob; without any, it would count as one whose payload is held back. */
type Signed = MessageRecord & { readonly payload: never[] };

/** One record of a key. Its `Message` is made when the application first asks, since a table may have millions. */
export class Value implements Version {
  readonly index: number;
  #message: Message | undefined;

  constructor(
    readonly signed: Signed,
    readonly order: string,
    public content: Content,
  ) {
    this.index = content.index ?? 0;
  }

  /** A damaged deletion stays in the table, where reading it throws why. One from before the reader was added counts. */
  get deleted(): boolean {
    const { options, failure } = this.content;
    return !!options?.deleted && (!failure || failure.reason === "earlier");
  }

  /** Takes what `Decryption` has made of it. */
  decrypted(content: Content): void {
    this.content = content;
    this.#message = undefined;
  }

  /** Its message; throws `DecryptionError` if that does not decrypt. */
  get readable(): Message {
    if (this.content.failure) throw this.content.failure;
    return this.message;
  }

  get message(): Message {
    return (this.#message ??= new Message(this.signed.header, this.content, false, this.signed.topic.name));
  }
}

/** A signed message, and the newest of its listed records for each key. */
interface Verified {
  readonly signed: Signed;
  readonly records: ReadonlyMap<string, Value>;
}

function listedContents({ payload = [] }: MessageRecord, entry: PageEntry): Content[] {
  // A retry is a copy of an old record with a new timestamp.
  if (payload instanceof Uint8Array && isRetry(payload)) return [];
  const rows = payload instanceof Uint8Array ? rowsOf(payload) : payload;
  if (!rows) return isListed(entry, 0) ? [contentOf(payload as Uint8Array)] : [];
  const contents: Content[] = [];
  rows.forEach((row, index) => row && isListed(entry, index) && contents.push(recordOf(row, index)));
  return contents;
}

export class TableReader {
  readonly relays: Failover;
  readonly merge: TableMerge<Value>;
  /** Whether the application has named the senders or the owner, and so trusts no relay. */
  readonly isSelective: boolean;
  readonly #owners: OwnerCheck;
  readonly #senders: Senders;
  readonly #decryption: Decryption;
  readonly #waiting = new Map<Gateway, Verified[]>();
  /** Relays mostly send the same entries, so recent ones are unpacked once. */
  readonly #cache = new Map<string, Verified>();
  #cachedRecords = 0;
  #policy: OwnerPolicy | undefined;
  /** What to add to this machine's clock. */
  #offsetMs = 0;
  #yieldedAt = performance.now();

  constructor(
    relay: Connection,
    readonly topic: string,
    senders: TableOptions["senders"],
    owners: Owners | undefined,
    readerKey: ReaderKey,
    signal: AbortSignal,
  ) {
    this.relays = new Failover(relay, topic, signal, "history", Date.now);
    this.merge = new TableMerge(this.relays.namespace);
    this.#owners = new OwnerCheck(relay, this.relays, owners);
    this.#senders = new Senders(senders, this.#owners);
    this.#decryption = new Decryption(relay, this.relays, this.#owners, readerKey);
    this.isSelective = !!(senders ?? this.#owners.policyOf(topic));
  }

  /** Learns the relays' time, and the owner's policy. */
  async open(): Promise<void> {
    const { relays } = this;
    await relays.retrying(() => relays.limits());
    this.#offsetMs = await agreedOffsetMs(relays, relays.current);
    await this.#owners.open(this.topic);
  }

  /** Returns the owner's newest policy, after removing the records that it no longer admits. */
  followPolicy(): OwnerPolicy | undefined {
    const policy = this.#owners.policyOf(this.topic);
    if (policy !== this.#policy) this.merge.remove(({ signed }) => !policy?.counts(signed.header));
    return (this.#policy = policy);
  }

  /** Merges a page; returns whether it adds a key to the relay's view. If it throws, nothing of it is merged. */
  async take(gateway: Gateway, page: TablePage): Promise<boolean> {
    const { merge } = this;
    const arrivedAt = performance.now();
    // A new policy is the usual reason why a relay begins again.
    if (page.restart) await this.#owners.refresh(this.topic, arrivedAt);
    const entries = page.restart ? [] : [...(this.#waiting.get(gateway) ?? [])];
    for (const entry of page.entries) entries.push(await this.#verified(gateway, entry));
    for (const { signed } of entries) await this.#owners.settle(signed, arrivedAt, false);
    const accepted = new Set(entries.filter(({ signed }) => this.#senders.accepts(signed)));
    // Without a policy the ciphertext of all senders is an error, and not just unwanted.
    const hasPolicy = !!this.#owners.policyOf(this.topic)?.newest;
    for (const entry of hasPolicy ? accepted : entries) await this.#decrypt(entry);

    const relay = this.relays.all.indexOf(gateway);
    const latestMs = Date.now() + this.#offsetMs + CLOCK_ERROR_MS_MAX + AHEAD_MS;
    const waiting: Verified[] = [];
    let hasGrown = false;
    this.followPolicy();
    merge.answered(relay, page.firm);
    if (page.restart) merge.restart(relay);
    for (const entry of entries) {
      const { signed, records } = entry;
      if (signed.header.timestamp > latestMs) waiting.push(entry);
      else if (accepted.has(entry) && this.#senders.accepts(signed)) hasGrown = merge.add(relay, records) || hasGrown;
      else merge.addUnwanted(relay, records);
    }
    this.#waiting.set(gateway, waiting.slice(0, WAITING_MAX));
    for (const { keyHash, order } of page.erased) merge.erase(relay, keyHash, order);
    for (const { key, order, firstSender } of page.repeats) {
      if (!this.#senders.lists(firstSender)) merge.addUnknown(relay, key, order);
    }
    if (!page.more) merge.complete(relay);
    return hasGrown;
  }

  /** An entry may come again. Those of its records that have failed are then tried again, since the keys may have changed. */
  async #decrypt({ signed, records }: Verified): Promise<void> {
    const values = [...records.values()].filter(({ content }) => !content.encryptedFor);
    const contents = await this.#decryption.open(
      signed,
      values.map(({ content }) => content),
    );
    for (const [index, content] of contents.entries())
      if (content !== values[index]?.content) values[index]?.decrypted(content);
  }

  async #verified(gateway: Gateway, entry: PageEntry): Promise<Verified> {
    if (performance.now() - this.#yieldedAt > BUSY_MS_MAX) {
      await nextTask();
      this.relays.signal.throwIfAborted();
      this.#yieldedAt = performance.now();
    }
    const { boundNetwork } = await this.relays.knownLimits(gateway);
    const [record, ...others] = await allOf(verifiedRecords(entry.message, gateway.topic, boundNetwork));
    if (!record?.payload || others.length) {
      throw new RemoteError(`${gateway.http.url}: an entry of the table is not one message with its payload`);
    }
    // An excerpt is not kept, or one that a lying relay has cut would stand for an honest relay's.
    if (!(record.payload instanceof Uint8Array)) return unpacked(record, entry);
    const name = record.header.contentId + entry.records;
    return this.#cache.get(name) ?? this.#remember(name, unpacked(record, entry));
  }

  #remember(name: string, entry: Verified): Verified {
    this.#cachedRecords += 1 + entry.records.size + entry.signed.header.blobLen / RECORD_BYTES;
    if (this.#cachedRecords > CACHED_RECORDS_MAX) {
      this.#cache.clear();
      this.#cachedRecords = 0;
    }
    this.#cache.set(name, entry);
    return entry;
  }
}

function unpacked(record: MessageRecord, entry: PageEntry): Verified {
  const signed: Signed = { ...record, payload: [] };
  const order = cursorOf(record.header);
  const records = new Map<string, Value>();
  for (const content of listedContents(record, entry)) {
    const key = content.options?.key;
    if (key !== undefined) records.set(key, new Value(signed, order, content));
  }
  return { signed, records };
}
