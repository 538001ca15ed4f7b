/**
 * Takes messages through to their outcome, one request at a time.
 *
 * Publishers with one key and one store take turns: a turn holds the lane's lock until all of its
 * messages have an outcome. They are saved before they are sent, so if the tab or process dies, the
 * next turn of any publisher finishes them. A sequence is therefore signed twice only by publishers
 * without a common store.
 *
 * After a refusal without proof, the lane visits the other relays with the same bytes. It moves only if one of them
 * stores what its relay refused.
 */

import type { Activity } from "./activity.js";
import { CAN_COMPRESS } from "./blob/body.js";
import { oldRow } from "./blob/cell.js";
import { signPack } from "./blob/excerpt.js";
import { SEED_BYTES } from "./blob/leaves.js";
import { Packer, type PackRules, plainBlob } from "./blob/write.js";
import { concat } from "./bytes.js";
import { agreedOffsetMs, clocksAgree, LARGE_OFFSET_MS, STEP_MS } from "./clock.js";
import { Congestion, WINDOW_MIN } from "./congestion.js";
import { OVERHEAD_BYTES } from "./encryption/marker.js";
import { LaneEncryption } from "./encryption/sending.js";
import { entriesOf, type Entry, forEncryption, plainEntry } from "./entry.js";
import { ArgumentError, NoTokenError, PolicyError, RefusedError, StoreError, UnreachableError } from "./errors.js";
import { type Failover, isRelayError, type Move, orNothing, OTHERS_SHARE } from "./failover.js";
import { type Gateway, type Head, type Limits, NO_POLICY, type TopicPolicy, type Verdict } from "./gateway.js";
import { HeadClaims } from "./head-claims.js";
import { PAYLOAD_BYTES_MAX, signHeader } from "./header.js";
import type { SigningKey } from "./key.js";
import { laneOf } from "./namespace.js";
import { Code, isRelayTrouble, type LaneView, Outbox, type Sign, type Signed } from "./outbox.js";
import { PolicyWatch } from "./owners/watch.js";
import { probeRelay } from "./probe.js";
import { isExcused } from "./proof.js";
import type { Queued } from "./queued.js";
import { encodeRecord } from "./records.js";
import { keepSocket } from "./relay-socket.js";
import { type ReplicaOptions, type Replication, replicationOf } from "./replicas.js";
import { exceeded, isRevocation } from "./responses.js";
import type { Spool } from "./spool.js";
import { KEEP_MS_UNKNOWN, type Store, storing, valueName } from "./store.js";
import { sleep, steadyMs, waitUpTo } from "./wait.js";

const BATCH_MAX = 256;
const BATCH_BYTES = 1024 * 1024;
/** What a topic allows of packs may change, so a lane that would pack asks again after so long. */
const POLICY_MS = 10_000;
/** Between the beginnings of two requests with packs. A request costs a relay as much as thousands of packed records. */
const PACE_MS = 25;
/** Relays remember a lane for half its time to live beyond that, and for so long at most. */
const MARGIN_MS_MAX = 3_600_000;
/** Between two questions to a relay that is away or not ready. */
const HEAD_PAUSE_MS = 250;
/** A time that was taken from several relays is checked again after so long. */
const ADOPTED_TIME_MS = 30_000;
/** A crystal drifts by about 15 ms in this time. */
const READING_MS = 300_000;
/** For so many timeouts an overloaded relay may store nothing. */
const OVERLOAD_TIMEOUTS = 3;
/** So that the next relay still accepts the timestamps, and a caller still waits. */
const OVERLOAD_MS_MAX = 15_000;
/** After a 429 that names no time. */
const LIMITED_PAUSE_MS = 2000;
/** How long a visited relay may take to get the message that is said to have a slot. */
const GOSSIP_MS = 2000;
const GOSSIP_PAUSE_MS = 50;
/** After two contests in a row, a random pause in this range lets the writers of one key fall out of step. */
const CONTEST_PAUSE_MS = { least: 20, most: 100 };
/** Between two attempts with a message that relays refuse now, and may have stored before. */
export const REFUSED_PAUSE_MS = 10_000;

export interface LaneWriterOptions {
  readonly key: SigningKey;
  readonly keyIsShared: boolean;
  readonly replicas: ReplicaOptions;
  /** Whether the application has said that it encrypts the payloads. */
  readonly encrypts: boolean;
  /** The address of the topic's owner, if the application has named it. */
  readonly owner: string | undefined;
  /** Undefined leaves it to the topic and to `activity`. */
  readonly pack: boolean | undefined;
  readonly activity: Activity;
  readonly store: Store;
  readonly clock: () => number;
  readonly settled: (entries: Entry[]) => void;
  /** Gets the messages that another publisher finishes. */
  readonly handedOver: (entries: Entry[]) => void;
  /** Resolves when the application has queued something, or after the timeout. */
  readonly idle: (timeoutMs: number) => Promise<void>;
  readonly warn: (error: Error) => void;
}

function isBusy(error: unknown): error is RefusedError {
  return error instanceof RefusedError && error.problem["code"] === "gateway.busy";
}

function storedNothing(error: unknown): error is RefusedError {
  if (isBusy(error)) return true;
  return error instanceof RefusedError && error.status >= 400 && error.status < 500 && error.status !== 408;
}

/** Only Node says that no connection came about; a browser hides it. */
function neverLeft(error: unknown): boolean {
  const failure = (error as { cause?: { cause?: { code?: unknown } } } | undefined)?.cause?.cause;
  return error instanceof NoTokenError || failure?.code === "ECONNREFUSED";
}

function isTooLarge(error: RefusedError): boolean {
  return error.status === 413 || exceeded(error) === "burst";
}

export class LaneWriter {
  readonly lane: string;
  readonly outbox: Outbox;
  /** Why messages are not being stored. */
  trouble = "";
  readonly congestion: Congestion;
  readonly encryption: LaneEncryption;
  readonly #relays: Failover;
  readonly #options: LaneWriterOptions;
  readonly #claims: HeadClaims;
  /** The last sequence in the store at opening. */
  #savedSeq = 0;
  #hasStored = false;
  #name = "";
  #limits: Pick<Limits, "boundNetwork" | "publishItemsMax" | "bodyBytesMax" | "packRecordsMax"> = {
    boundNetwork: "",
    publishItemsMax: 1,
    bodyBytesMax: 0,
    packRecordsMax: { sender: Infinity, namespace: Infinity },
  };
  #spools: readonly Spool[] = [];
  #policy = NO_POLICY;
  #policyAt = 0;
  readonly #packer = new Packer();
  /** When the last batch was taken, and whether it had several records to choose from. */
  #takenAt = -Infinity;
  #hadSeveral = false;
  #replication: Replication | undefined;
  /** What the last check for a better relay has found, and when the next is due. */
  #move: Move | undefined;
  #checkAt = 0;
  /** The relay that `#limits`, `#policy` and `#replication` come from. */
  #surveyed: Gateway | undefined;
  #surveyedAt = 0;
  /** How far the clock was ahead of `steadyMs` then. */
  #leadMs = 0;
  /** What is added to the clock. */
  #offsetMs = 0;
  #saved: string | undefined;
  /** How long the store keeps the lane after its last message. */
  #keepMs = KEEP_MS_UNKNOWN;
  /** How many messages the next batch may have. */
  #window = BATCH_MAX;
  /** What a message of the last batch took besides its payload. */
  #recordBytes = 0;
  /** Whether the last request was refused for the caller's budget. */
  #overBudget = false;
  /** Whether the last request has met another writer of the key. */
  #wasContested = false;
  /** What the relay has said with the last accepted messages. */
  #warning = "";
  /** The relay that has been too busy for this lane since its last outcome, and since when. */
  #overloaded: [Gateway, number] | undefined;

  constructor(relays: Failover, options: LaneWriterOptions) {
    this.#relays = relays;
    this.#options = options;
    this.congestion = Congestion.of(relays.current.http.connection);
    this.lane = laneOf(relays.namespace, options.key.publicField);
    const { connection, topic } = relays.current.http;
    const watch = options.owner ? new PolicyWatch(connection, relays, topic, options.owner, options.store) : undefined;
    this.encryption = new LaneEncryption(watch, options.key.address);
    const sign: Sign = (entry, seq, timestamp) => {
      const { payload: blob, rows } = this.encryption.toSign(entry);
      const fields = { namespaceId: this.lane, seq, timestamp, policyHash: this.#policy.hash };
      const payload = signPack(
        blob,
        options.key,
        fields,
        () => crypto.getRandomValues(new Uint8Array(SEED_BYTES)),
        rows,
      );
      return { header: signHeader(options.key, fields, payload, this.#limits.boundNetwork), payload };
    };
    this.outbox = new Outbox(
      sign,
      options.clock,
      options.keyIsShared,
      relays.all.map(({ http }) => http.url),
    );
    this.#claims = new HeadClaims(this.lane, () => this.#limits.boundNetwork);
  }

  /** Finds the end of the lane in a network. One relay may be behind, so all are asked. */
  async open(network: string): Promise<void> {
    const relays = this.#relays;
    const { store, keyIsShared, warn } = this.#options;
    this.#name = valueName("lane", network, this.lane);
    const saved = await storing(this.#name, () => store.get(this.#name));
    this.#savedSeq = Number(/"usedSeq":(\d+)/.exec(saved ?? "")?.[1] ?? 0); // the first turn reads the rest
    const { head } = await relays.retrying(async () => {
      const view = await this.#survey(relays.current);
      return relays.move(await relays.better(), warn) ? this.#survey(relays.current) : view;
    });
    const ready = new Set(head.ready ? [relays.current] : []);
    let listening = true;
    const ask = async (gateway: Gateway): Promise<void> => {
      await relays.knownLimits(gateway);
      const theirs = await this.#proven(gateway, await gateway.head(this.lane));
      if (listening) this.outbox.follow(theirs);
      if (theirs.ready) ready.add(gateway);
    };
    await relays.askOthers(ask);

    // What `replicas` of n relays have acknowledged is on one of any n - replicas + 1 that are ready.
    const replicas = this.#replication?.replicas ?? 1;
    const needed = Math.max(1, relays.all.length - replicas + 1);
    const lacking = (): boolean => listening && ready.size < needed;
    const mustHear = replicas > 1 && keyIsShared && !saved;
    if (keyIsShared) await this.#askBehindAddress(mustHear ? replicas : Infinity);
    if (mustHear && lacking() && !relays.current.http.state.address.isShared) {
      const poll = async (gateway: Gateway): Promise<void> => {
        while (lacking()) {
          if (!ready.has(gateway)) await orNothing(ask(gateway));
          if (lacking()) await sleep(HEAD_PAUSE_MS, relays.signal);
        }
      };
      await waitUpTo(relays.failoverMs, Promise.race(relays.all.map(poll)));
      if (lacking()) warn(unknownEnd(ready.size, needed));
    }
    listening = false;
    this.outbox.follow(this.#believed({ ...head, latestSeq: this.outbox.usedSeq, latestTimestamp: 0 }));
    relays.opened = true;
  }

  /** Follows the highest head of the relays that share the only address; all but `replicas - 1` must be ready. */
  async #askBehindAddress(replicas: number): Promise<void> {
    const { current, failoverMs, signal } = this.#relays;
    const { address } = current.http.state;
    const call = (): Promise<Head> => current.head(this.lane);
    const heads = await address.askAll(call, OTHERS_SHARE * failoverMs);
    if (!address.isShared) return;
    const needed = replicas < Infinity ? Math.max(1, address.relays - replicas + 1) : 0;
    const ready = (): number => [...heads.values()].filter((each) => each.ready).length;
    for (const until = performance.now() + failoverMs; ready() < needed && performance.now() < until;) {
      await sleep(HEAD_PAUSE_MS, signal);
      await address.ask(call, heads, () => ready() >= needed, until - performance.now());
    }
    if (ready() < needed) this.#options.warn(unknownEnd(ready(), needed));
    // Without proof: a read may reach another relay, and one address is trusted as one relay is.
    for (const head of [...heads.values()].sort((x, y) => x.latestSeq - y.latestSeq)) this.outbox.follow(head);
  }

  /** Settles what a dead publisher has left, and then a batch from the front of the first queue. */
  async turn(spools: readonly Spool[]): Promise<void> {
    this.#spools = spools;
    const { store } = this.#options;
    this.trouble = "another tab or process is publishing with this signing key";
    const release = await storing(this.#name, () => store.lock(this.#name, this.#relays.signal));
    this.trouble = "";
    try {
      await storing(this.#name, this.#load.bind(this));
      const resumes = this.outbox.entries.length > 0;
      if (!resumes && spools[0]) this.#takeBatch(spools[0]);
      if (resumes || this.outbox.entries.some(({ outcome }) => outcome)) await this.#settle();
      while (this.outbox.entries.length) await this.#attempt();
    } finally {
      await release();
    }
  }

  /** After a turn that failed, its messages go on as they are, unless another publisher has had a turn since. */
  async #load(): Promise<void> {
    const { outbox } = this;
    const saved = await this.#options.store.get(this.#name);
    if (outbox.entries.length && saved === this.#saved) return;
    const abandoned = outbox.abandon();
    const queued = new Set(abandoned.length ? this.#spools.flatMap(({ entries }) => entries) : []);
    this.#handedOver(abandoned.filter(({ parts }) => !parts.some((record) => queued.has(record))));
    if (saved !== undefined) outbox.restore(saved);
    this.#saved = saved;
    this.#handedOver(this.#forgetTaken().flat().map(plainEntry));
  }

  #handedOver(entries: Entry[]): void {
    const cause = new StoreError("another tab or process has taken it from the store, and sends it");
    for (const entry of entries) if (entry.outcome !== "stored") [entry.outcome, entry.cause] = ["unknown", cause];
    if (entries.length) this.#options.handedOver(entries);
  }

  #waiting(spool: Spool): Queued[] {
    const taken = this.outbox.taken.get(spool.id) ?? 0;
    return spool.entries.filter(({ number }) => number > taken);
  }

  #take(spool: Spool, entries: Entry[]): void {
    if (entries.length) this.outbox.take(spool.id, entries);
  }

  /** Unasked, the application's own ciphertexts do not share a message. */
  get #wantsPacks(): boolean {
    const { pack, activity, encrypts } = this.#options;
    return pack ?? (activity.isBusy && (!encrypts || !!this.#policy.keyring));
  }

  /** How waiting records are packed; undefined if they are not. */
  get #packRules(): PackRules | undefined {
    const { packs, packFormat: format, compress } = this.#policy;
    if (!this.#wantsPacks || !(this.#options.pack ?? packs)) return undefined;
    const { sender, namespace } = this.#limits.packRecordsMax;
    const recordsMax = Math.min(sender, this.#policy.packRecordsMax ?? namespace);
    const bytesMax = this.outbox.packBytesMax;
    const rules = { format, compress: compress && format > 1 && CAN_COMPRESS, bytesMax, recordsMax };
    return this.#policy.keyring ? forEncryption(rules) : rules;
  }

  /** Warns, once, if the relay keeps records plain that would be packed. */
  #reportObstacle([first, second]: readonly Queued[]): void {
    const { packObstacle } = this.#policy;
    if (!packObstacle || !first || !second || first.isAwaited || !this.#wantsPacks) return;
    const rules = this.#packRules;
    if (rules && (rules.format > 1 || (!first.delayMs && oldRow(first)))) return;
    if (!this.#options.activity.noteObstacle(packObstacle)) return;
    const { name } = this.#relays.current.topic;
    this.#options.warn(
      new Error(`records of ${name} are not packed, so sending is many times slower: ${packObstacle}`),
    );
  }

  /** Returns how long so many records may wait for more. A lone one leaves at once, and so does a full pack. */
  lingerMs(records: number, bytes: number): number {
    const rules = this.#packRules;
    if (!rules || records < 2) return 0;
    if (bytes + records * (rules.overheadBytes ?? 0) >= this.#packer.fullBytes(rules)) return 0;
    return this.#takenAt + PACE_MS - performance.now();
  }

  #takeBatch(spool: Spool): void {
    const waiting = this.#waiting(spool);
    if (!waiting.length) return;
    this.#takenAt = performance.now();
    this.#hadSeveral = waiting.length > 1;
    this.#reportObstacle(waiting);
    const { window } = this.#relays.current.http.state.uplink;
    const batch: Entry[] = [];
    let bytes = 0;
    for (const entry of entriesOf(waiting, this.#packer, this.#packRules)) {
      const { outcome, payload } = entry;
      // Those that were refused in the queue need no request.
      const size = payload.length + (this.#policy.keyring ? OVERHEAD_BYTES * entry.parts.length : 0);
      if (!outcome) bytes += this.#recordBytes + size;
      if (batch[0] && (bytes > window || outcome !== batch[0].outcome)) break;
      batch.push(entry);
      // If a policy refuses this size, nothing must be stored above it.
      const isLast = batch.length >= this.#window || bytes >= BATCH_BYTES || size > this.outbox.largestStored;
      if (isLast && !outcome) break;
    }
    this.#take(spool, batch);
  }

  /** Returns how many of the first messages the link has room for, one at least, and about their size. */
  #fitting(queue: readonly Entry[], countMax: number): [number, number] {
    const windowMax = Math.max(this.#window, this.outbox.disputed.length);
    const { window } = this.#relays.current.http.state.uplink;
    let [count, bytes] = [0, 0];
    for (const { payload, encrypted } of queue.slice(0, Math.min(countMax, windowMax))) {
      const own = this.#recordBytes + (encrypted?.payload ?? payload).length;
      if (count && bytes + own > window) break;
      [count, bytes] = [count + 1, bytes + own];
    }
    return [count, bytes];
  }

  async #attempt(): Promise<void> {
    const relays = this.#relays;
    this.#preferUnimpaired();
    const { unasked } = this.outbox;
    const other = relays.all.find(({ http }) => unasked.includes(http.url));
    if (other && !unasked.includes(relays.current.http.url)) return this.#visit(other);
    try {
      const askedMs = await this.#sendBatch(relays.current);
      relays.succeeded();
      if (askedMs) await this.#waitWhileLimited(askedMs);
    } catch (error) {
      if (!isRelayError(error)) throw error;
      if (isBusy(error) && (await this.#waitWhileBusy(error))) return;
      const limited = error instanceof RefusedError && error.status === 429;
      if (!limited) this.#surveyed = undefined;
      const first = !this.trouble;
      this.trouble = error.message;
      if (limited && relays.all[1]) return this.#waitWhileLimited(error.retryAfterMs || LIMITED_PAUSE_MS);
      try {
        await relays.failed(error);
      } catch (refusal) {
        if (!(refusal instanceof RefusedError)) throw refusal;
        return this.#refused(refusal);
      }
      // No warning for a 403: either a fresh token helps, or the messages are reported as refused.
      if (first && !limited && !(error instanceof RefusedError && error.problem["code"] === "gateway.scope"))
        this.#options.warn(error);
    }
  }

  /** Offers the disputed messages to another relay. One that gives no verdict has no say. */
  async #visit(gateway: Gateway): Promise<void> {
    const relays = this.#relays;
    const { disputed } = this.outbox;
    const offer = async (): Promise<number> => {
      // It must have the slots too, or it would store a rival for them.
      const taken = this.outbox.lastDisputedSlot;
      const until = performance.now() + Math.min(GOSSIP_MS, relays.failoverMs / 2);
      while (taken && (await gateway.head(this.lane)).latestSeq < taken && performance.now() < until) {
        await sleep(GOSSIP_PAUSE_MS, relays.signal);
      }
      return this.#sendBatch(gateway);
    };
    const answered = !gateway.http.state.silent && (await orNothing(offer())) !== undefined;
    for (const { asked } of answered ? disputed.slice(0, 1) : disputed) if (asked.size) asked.add(gateway.http.url);
  }

  /** Pauses as a busy relay asks; returns false at once if the next relay is to be tried. */
  async #waitWhileBusy({ message, retryAfterMs }: RefusedError): Promise<boolean> {
    const { congestion } = this;
    // A relay that does not even describe the lane may only lack a connection, or be starting.
    const overloaded = this.#surveyed === this.#relays.current || congestion.hasSigns;
    congestion.noteSign();
    const pauseMs = overloaded ? congestion.noteBusy(retryAfterMs) : 0;
    if (!overloaded || !this.#stays(performance.now(), congestion.storedAt)) return false;
    this.trouble = message;
    await sleep(pauseMs, this.#relays.signal);
    return true;
  }

  /** Pauses as a relay asks, which it may do for ever; so one that stores nothing is left like an overloaded one. */
  async #waitWhileLimited(askedMs: number): Promise<void> {
    const relays = this.#relays;
    const { current: from, all } = relays;
    if (this.#stays(performance.now(), this.congestion.storedAt)) {
      return relays.pause(all[1] ? Math.min(askedMs, this.#patienceMs) : askedMs);
    }
    const to = all[(all.indexOf(from) + 1) % all.length] ?? from;
    relays.move({ from, to, reason: this.trouble }, this.#options.warn);
  }

  get #patienceMs(): number {
    return Math.min(OVERLOAD_TIMEOUTS * this.#relays.failoverMs, OVERLOAD_MS_MAX);
  }

  /** Returns whether to wait on for an overloaded relay, which has had a request `since`. */
  #stays(since: number, storedAt = -Infinity): boolean {
    const { current, all } = this.#relays;
    if (this.#overloaded?.[0] !== current) this.#overloaded = [current, since];
    const waitedMs = performance.now() - Math.max(this.#overloaded[1], storedAt);
    if (all[1] && waitedMs >= this.#patienceMs) this.#overloaded = undefined;
    return !!this.#overloaded;
  }

  /** Makes the move that the last check has found, and starts the next check; no message waits for it. */
  #preferUnimpaired(): void {
    const relays = this.#relays;
    relays.move(this.#move, this.#options.warn);
    this.#move = undefined;
    if (performance.now() < this.#checkAt) return;
    this.#checkAt = Infinity;
    void relays
      .better()
      .catch(() => undefined) // the next attempt meets the same error
      .then((move) => ([this.#move, this.#checkAt] = [move, performance.now() + relays.failoverMs]));
  }

  /** Every relay refuses to take messages, so whatever is queued fails, and later ones may try again. */
  async #refused(refusal: RefusedError): Promise<void> {
    for (const spool of this.#spools) this.#take(spool, this.#waiting(spool).map(plainEntry));
    // A message that a relay may have waits for a better token, if one can come.
    const { code } = refusal.problem;
    const renewable = this.#relays.all.some(({ http }) => http.tokenSource.renewable);
    const tokenStays = !renewable && (code === "gateway.token" || code === "gateway.scope");
    this.outbox.refuse(refusal, tokenStays || isRevocation(refusal.problem));
    await this.#settle();
    if (this.outbox.entries.length) await this.#options.idle(REFUSED_PAUSE_MS);
  }

  /** After a message has failed for a budget, the waiting ones that are no smaller fail without a request each. */
  #refuseOverBudget(answered: readonly Entry[]): void {
    const failed = answered.find(({ outcome, verdict }) => outcome && verdict?.code === Code.rateLimited);
    if (!failed) return;
    const { payload, verdict } = failed;
    for (const entry of this.outbox.entries) {
      if (entry.header || entry.outcome || entry.payload.length < payload.length) continue;
      // Without a budget it may be a limit on one message, which smaller packs pass.
      if (entry.parts[1] && !verdict?.budget) continue;
      [entry.outcome, entry.verdict] = ["refused", verdict];
    }
    for (const record of this.#spools.flatMap(({ entries }) => entries)) {
      if (plainBlob(record).length >= payload.length) record.refusal ??= verdict;
    }
  }

  /** Sends one batch; returns how long the relay asks us to wait. */
  async #sendBatch(gateway: Gateway): Promise<number> {
    const relay = gateway.http.url;
    const checkPacks = this.#hadSeveral && this.#wantsPacks && performance.now() - this.#policyAt > POLICY_MS;
    if (this.#surveyed !== gateway || this.#isClockCheckDue()) await this.#survey(gateway);
    else if (checkPacks) await this.#readPolicy(gateway);
    // If the relay is gone, a question leaves no message in doubt.
    else if (gateway.http.state.probe.outdated) await probeRelay(gateway.http, true);
    this.outbox.cut();
    if (!(await this.#encrypt(gateway))) return 0;
    const { uplink, address } = gateway.http.state;
    // A balancer gives each request to any relay, whose milliseconds are then unknown.
    if (this.outbox.shared && address.isShared)
      this.outbox.milliseconds = (await keepSocket(gateway.http)) ?? this.outbox.milliseconds;
    const { entries } = this.outbox;
    const signed = entries.filter(({ header }) => header);
    const [queue, { signal }, { congestion }] = [signed.length ? signed : entries, this.#relays, this];
    const [wanted] = this.#fitting(queue, this.#limits.publishItemsMax);
    let sentAt = 0;
    const [batch, verdicts] = await congestion.sending(wanted, signal, (allowed) => {
      const [count, bytes] = this.#fitting(queue, allowed);
      return uplink.taking(bytes, signal, async () => {
        // Relays judge a message's age when it has arrived.
        const batch = this.outbox.batch(count, uplink.leadMs(bytes));
        await this.#save();
        sentAt = performance.now();
        return [batch, await this.#exchange(gateway, batch)] as const;
      });
    });
    if (!verdicts) {
      this.#window = batch.length >> 1;
      return 0;
    }
    // The relay warns, for example that no peer has the messages. Report when that begins.
    const warning = verdicts.find((verdict) => verdict.accepted && verdict.reason)?.reason ?? "";
    if (warning && !this.#warning) this.#options.warn(new Error(`${relay}: ${warning}`));
    this.#warning = warning;
    const refusals = verdicts.filter((verdict) => !verdict.stored);
    // A refused message costs the relay its checks, so send no more than it has just taken.
    // But a full table settles each message for good, and a smaller window would only delay the rest.
    const shrinks = refusals.length && !refusals.some(({ code }) => code === Code.tableFull);
    const window = shrinks ? batch.length - refusals.length : 2 * this.#window;
    this.#window = Math.min(Math.max(1, window), BATCH_MAX);
    const { twins } = this.outbox;
    const unclear = this.outbox.answered(batch, verdicts, relay);
    if (refusals.length < batch.length) this.#storedAt(gateway);
    await this.#settle();

    const askedMs = Math.max(0, ...refusals.map((verdict) => verdict.retryAfterMs));
    const tryNextRelay = (reason = ""): never => {
      throw new RefusedError(`${relay}: ${reason}`, 503, {}, askedMs);
    };
    // Two twins and no other sign of a second publisher: no other relay can disprove them.
    const [from, [to]] = [gateway, this.#relays.others(gateway)];
    if (to && twins && twins < this.outbox.twins && !this.outbox.shared) {
      this.#relays.move({ from, to, reason: "it calls new messages duplicates" }, this.#options.warn);
    }
    await this.#pauseIfContested(unclear);
    if (unclear.length) {
      const view = await this.#survey(gateway, unclear);
      const untimely = unclear.find(({ verdict }) => verdict?.code === Code.timestampInvalid);
      if (untimely && !clocksAgree(gateway.offsetMs, this.#offsetMs)) tryNextRelay(untimely.verdict?.reason);
      // The review may sign again, under the policy that has just been read.
      if (!(await this.#encrypt(gateway))) return 0;
      this.outbox.review(unclear, { ...view, policyHash: this.#policy.hash });
      this.#refuseOverBudget(unclear);
      await this.#settle();
    }
    for (const entry of batch) {
      const { outcome, verdict, holders } = entry;
      if (outcome || !verdict) continue;
      // It followed a refused message, whose sequence it takes unless another relay stores that.
      if (verdict.code === Code.sequenceGap && (!(entry as Entry).header || this.outbox.disputed.length)) continue;
      if (verdict.stored && holders.size) {
        const reason = `${verdict.storedBy.length} of ${this.#replication?.replicas ?? 1} relays have signed for the message`;
        // Without an earlier sign of overload, the relay is taken to be cut off from its peers.
        const stays = this.#relays.all[1] && congestion.hasSigns && this.#stays(sentAt);
        congestion.noteSign();
        this.#window = Math.max(WINDOW_MIN, batch.length >> 1);
        if (!stays) tryNextRelay(reason);
        this.trouble = reason;
        return HEAD_PAUSE_MS;
      }
      if (isRelayTrouble(verdict) || (holders.size && !holders.has(relay) && unclear.includes(entry)))
        tryNextRelay(verdict.reason);
    }
    this.trouble = refusals[0]?.reason ?? "";
    return askedMs || (unclear.length && this.outbox.headIsAtTolerance ? HEAD_PAUSE_MS : 0);
  }

  /** Called before the head is read, since a pause after that would lose the next slot too. */
  async #pauseIfContested(refused: readonly Signed[]): Promise<void> {
    const before = this.#wasContested;
    this.#wasContested = refused.some(({ verdict }) => verdict?.code === Code.contention);
    const { least, most } = CONTEST_PAUSE_MS;
    if (before && this.#wasContested) await sleep(least + Math.random() * (most - least), this.#relays.signal);
  }

  /** Makes the messages ready to be signed under a relay's policy; returns false if it has had to refuse some. */
  async #encrypt(gateway: Gateway): Promise<boolean> {
    const { encryption, outbox } = this;
    try {
      await encryption.follow(gateway.http.url, this.#policy, () => this.#readPolicy(gateway));
      const mode = encryption.applicationsMode(this.#policy);
      if (mode && !this.#options.encrypts) throw clearTextError(mode);
      await encryption.prepare(outbox.entries);
      const tooLarge = outbox.entries.filter(({ encrypted }) => (encrypted?.payload.length ?? 0) > PAYLOAD_BYTES_MAX);
      if (!tooLarge.length) return true;
      const what = `with the ${OVERHEAD_BYTES} bytes of its encryption, the payload exceeds 2 MiB`;
      outbox.withhold(Code.blobTooLarge, new ArgumentError(what), tooLarge);
    } catch (error) {
      if (!(error instanceof PolicyError)) throw error;
      outbox.withhold(Code.policyViolation, error);
      this.#surveyed = undefined; // the policy may change again
    }
    await this.#settle();
    return false;
  }

  /** Notes that a relay has stored a message, and moves there if it was only visited. */
  #storedAt(to: Gateway): void {
    const from = this.#relays.current;
    this.#hasStored = true;
    this.#claims.seqs.clear();
    if (to === from) return;
    this.#relays.move(
      { from, to, reason: `it refused what another relay stores: ${this.trouble}` },
      this.#options.warn,
    );
    for (const { asked } of this.outbox.entries) asked.clear();
  }

  /** Returns the verdicts of a batch, or undefined if it has to be split. */
  async #exchange(gateway: Gateway, batch: readonly Signed[]): Promise<Verdict[] | undefined> {
    const body = concat(...batch.map((entry) => encodeRecord(gateway.namespace, entry.header, entry.payload)));
    const ids = batch.map((entry) => entry.header.contentId);
    this.#recordBytes = batch.reduce((rest, { payload }) => rest - payload.length, body.length) / batch.length || 0;
    const overBudgetBefore = this.#overBudget;
    this.#overBudget = false;
    let reason = `a request of ${body.length} bytes exceeds gateway.body_bytes_max`;
    try {
      // The relay might close the connection on a larger request before its answer is read.
      if (body.length <= this.#limits.bodyBytesMax)
        return await gateway.publish(body, ids, this.#replication, this.#options.replicas.replicas);
    } catch (error) {
      const unsent = storedNothing(error) || neverLeft(error);
      if (!neverLeft(error))
        for (const entry of batch) (unsent ? entry.refusedBy : entry.holders).add(gateway.http.url);
      // Smaller batches would only be more requests. One refusal may be for the costs of other lanes.
      this.#overBudget = storedNothing(error) && error.status === 429 && exceeded(error) !== "requests";
      if (!unsent || (this.#overBudget && overBudgetBefore)) this.#window = Math.max(1, batch.length >> 1);
      if (!storedNothing(error) || !isTooLarge(error)) throw error;
      reason = error.message;
    }
    if (batch.length > 1) return undefined;
    return [{ stored: false, storedBy: [], accepted: false, code: Code.blobTooLarge, reason, retryAfterMs: 0 }];
  }

  /** The name that its signatures cover; empty if they are not bound. */
  get boundNetwork(): string {
    return this.#limits.boundNetwork;
  }

  /** The highest sequence that needs no proof. */
  get #knownSeq(): number {
    const { usedSeq, entries } = this.outbox;
    return Math.max(this.#savedSeq, usedSeq, entries.filter(({ header }) => header).at(-1)?.header?.seq ?? 0);
  }

  /** Returns a relay's head, lowered to what is known here or it can show. */
  async #proven(gateway: Gateway, head: Head): Promise<Head> {
    const seq = await this.#claims.proven(gateway, head, this.#knownSeq);
    return seq < head.latestSeq ? { ...head, latestSeq: Math.max(seq, this.outbox.usedSeq) } : head;
  }

  /** Returns a proven head, raised to what the relays' claims together support. */
  #believed(head: Head): Head {
    const seq = this.#options.keyIsShared && this.#claims.believed(Math.max(this.#knownSeq, head.latestSeq));
    return seq ? { ...head, latestSeq: seq } : head;
  }

  /** Returns whether the offset may be wrong; relays accept 30 s, so no refusal would tell. */
  #isClockCheckDue(): boolean {
    if (Math.abs(this.#options.clock() - steadyMs() - this.#leadMs) > STEP_MS) return true;
    // A large offset may be that of one relay, taken while the others could not be reached.
    const isDoubtful = Math.abs(this.#offsetMs) > LARGE_OFFSET_MS && this.#relays.all[1];
    return performance.now() - this.#surveyedAt > (isDoubtful ? ADOPTED_TIME_MS : READING_MS);
  }

  /** Learns a relay's limits, policy and time, the lane's head there, and what has the slots of refused messages. */
  async #survey(gateway: Gateway, refused: readonly Signed[] = []): Promise<LaneView> {
    const { outbox } = this;
    const limits = await this.#relays.limits(gateway);
    this.#leadMs = this.#options.clock() - steadyMs();
    this.#limits = limits;
    this.#replication = replicationOf(this.#options.replicas, limits.defaultReplicas);
    outbox.signersMin = this.#replication?.replicas ?? 0;
    outbox.milliseconds = limits.milliseconds;
    await this.#readPolicy(gateway);
    let head = await gateway.head(this.lane);
    const slots = refused.length && outbox.slotsToRead(refused, head, await gateway.holes(head));
    if (slots) outbox.shown(refused, await this.#claims.signedHeaders(gateway, slots));
    head = await this.#proven(gateway, head);
    // A sender that has stored a message knows the lane, until all relays say otherwise.
    const overruled = refused.some((x) => isExcused(x.slot) && !x.vacancy && outbox.isUnanimous(x, gateway.http.url));
    if (overruled || (this.#relays.opened && !this.#hasStored)) head = this.#believed(head);
    const offsetMs = (this.#offsetMs = await agreedOffsetMs(this.#relays, gateway));
    const { http } = gateway;
    if (Math.abs(offsetMs) > LARGE_OFFSET_MS && clocksAgree(offsetMs, gateway.offsetMs) && !http.state.warnedOfClock) {
      http.state.warnedOfClock = true;
      const how = `${Math.round(Math.abs(offsetMs) / 1000)} s ${offsetMs > 0 ? "behind" : "ahead of"}`;
      this.#options.warn(new Error(`this clock is ${how} ${http.url}; messages get the relay's time`));
    }
    this.outbox.useClock(offsetMs);
    this.outbox.expiredMs = head.windowStartMs;
    this.outbox.follow(head);
    if (head.windowStartMs) {
      const ttlMs = Math.max(0, (gateway.timeMs || this.#options.clock()) - head.windowStartMs);
      this.#keepMs = Math.ceil(ttlMs + Math.min(ttlMs / 2, MARGIN_MS_MAX));
    }
    [this.#surveyed, this.#surveyedAt] = [gateway, performance.now()];
    return { relay: gateway.http.url, head, policyHash: this.#policy.hash };
  }

  async #readPolicy(gateway: Gateway): Promise<TopicPolicy> {
    this.#policy = await gateway.policy();
    this.#policyAt = performance.now();
    return this.#policy;
  }

  /** Saves before it reports, or the next publisher could send a message that was called refused. */
  async #settle(): Promise<void> {
    await this.#save();
    const ended = this.outbox.drain();
    for (const { outcome, payload } of ended) {
      if (outcome === "stored") this.outbox.largestStored = Math.max(this.outbox.largestStored, payload.length);
    }
    if (ended.length) {
      [this.#overloaded, this.congestion.storedAt] = [undefined, performance.now()];
      this.#options.settled(ended);
    }
    await this.#save(); // without those that were given back
  }

  async #save(): Promise<void> {
    const state = this.outbox.save({ topic: this.#relays.current.topic.name, lane: this.lane }, this.#keepMs);
    if (state !== this.#saved) await storing(this.#name, () => this.#options.store.set(this.#name, state));
    this.#saved = state;
    this.#forgetTaken();
  }

  #forgetTaken(): Queued[][] {
    return this.#spools.map((spool) => spool.removeUpTo(this.outbox.taken.get(spool.id) ?? 0));
  }
}

function clearTextError(mode: string): PolicyError {
  const why = `the topic's policy declares it encrypted (${mode}), and this client encrypts nothing`;
  const advice = `encrypt the payloads and say so with new Client(relay, { encrypted: [topic] })`;
  return new PolicyError(`${why}; ${advice}`);
}

function unknownEnd(ready: number, needed: number): Error {
  const heard = `${ready} of the ${needed} ready relays that are needed have said where the lane ends`;
  return new UnreachableError(`only ${heard}; a sequence may be signed twice`);
}
