/**
 * `Member`: takes its share of a topic's messages in a consumer group.
 *
 * A member that has lost its relay tries the others at once, because the group keeps its jobs for it only briefly.
 * Only the first join waits a timeout for the first relay, which alone may start a group at the end. Relays that
 * cannot reach each other repeat each other's work, so `Placement` brings all members to the same one.
 *
 * Each job has its own timeout from its delivery, so jobs that wait for a busy application are given
 * back. A new connection names the jobs that the application still has, and the relay leaves them to it.
 *
 * A relay hands out each record of a pack as a job, and to a fast worker several of one key together (`JobQueue`).
 */

import { hostname } from "node:os";

import type { Excerpt } from "../blob/leaves.js";
import { recordId } from "../blob/pack.js";
import { type Content, contentsOf } from "../blob/read.js";
import { randomHex } from "../bytes.js";
import type { SocketStream } from "../socket-stream.js";
import type { Connection } from "../connection.js";
import { Decryption, type ReaderKey, refusalOf } from "../encryption/reading.js";
import {
  ArgumentError,
  DecryptionError,
  logWarning,
  PolicyError,
  RefusedError,
  RemoteError,
  UnreachableError,
} from "../errors.js";
import { logEvent, type SubscriberEvent } from "../events.js";
import { Failover, isRelayError, type Move, orNothing, whyLeft } from "../failover.js";
import { parseFrame } from "../frames.js";
import type { Gateway } from "../gateway.js";
import { type Header, isUnverifiable } from "../header.js";
import { parsing } from "../responses.js";
import { array, hex, integer, type JsonObject, object, string } from "../json.js";
import { openStream } from "../relay-socket.js";
import { warnOfWildcards } from "../patterns.js";
import { OwnerCheck, type Owners } from "../owners/check.js";
import { type MessageRecord, verifiedRecords } from "../records.js";
import { after, Condition, opening } from "../wait.js";
import { Witnesses } from "../witnesses.js";
import { EarlierRun } from "./earlier-run.js";
import { type Failure, type Holder, Job } from "./job.js";
import { JobQueue } from "./job-queue.js";
import { type ClientStatus, CLOSED, Health, healthOf, readStatus } from "../status.js";
import { PackDeliveries } from "./pack-deliveries.js";
import { Placement } from "./placement.js";
import type { Prefetch } from "./prefetch.js";
import { Reports } from "./reports.js";

const WINDOW_MAX = 256;
/** With the jobs that a fast worker fetches ahead. */
const WIDE_WINDOW_MAX = 512;
/** Beyond so many, a fast worker waits for the relay too. */
const UNSAVED_ACKS_MAX = 2048;
/** How long `ack` waits for a relay to save it. */
const SAVE_MS = 60_000;
/** Until a job comes again whose payload the relay could not give. */
const PAYLOAD_PAUSE_MS = 1000;
/** Until a job comes again that is from before this reader was added. Another member may have its key. */
const EARLIER_PAUSE_MS = 10_000;
/** By these words `luxrelay group retry --all` knows not to sign a dead letter. */
const REFUSED = "refused by owners: ";
/** How long a job waits for an application that is busy with others. */
const HOLD_MS = 500;
const NOT_SAVED = "no relay has saved the acknowledgement; the job may come again";
/** The options that go to the relay, which refuses any other. */
const GROUP_OPTIONS = ["start", "ordered", "ackWaitMs", "maxAttempts", "deadLetters", "idsPerSender"] as const;

export type MemberEvent =
  | SubscriberEvent
  /** The group can neither deliver nor finish this message; in an ordered group, later ones of its sender or key wait. */
  | {
      readonly type: "blocked";
      readonly lane: string;
      readonly seq: number;
      readonly contentId: string;
      /** `payload` if the relay lacks it, `dead_letter` if none can be stored. */
      readonly reason: string;
      readonly detail: string;
    };

/** Returns `HOST.PID.RANDOM`, by which an operator finds the process that holds a job. */
function memberName(): string {
  const [host] = hostname().split(".");
  return [host, process.pid, randomHex(6)]
    .join(".")
    .replace(/[^\w.-]/g, "-")
    .slice(-64);
}

function logMemberEvent(event: MemberEvent): void {
  if (event.type === "blocked") console.warn(`luxrelay: message ${event.seq} is blocked: ${event.detail}`);
  else logEvent(event);
}

export interface MemberOptions {
  /** As for `Client`. */
  owners?: Owners | undefined;
  /** How many jobs it may have that are not settled: 1, and 256 at most. */
  maxInFlight?: number;
  /** Where a new group starts: at all stored messages (the default), after them, or at a time. */
  start?: "earliest" | "latest" | Date;
  /**
   * Runs one job at a time: of each key with `"key"`, and of each sender with `true`.
   * This and the next four change the whole group; the relay keeps them.
   */
  ordered?: boolean | "key";
  ackWaitMs?: number;
  maxAttempts?: number;
  deadLetters?: string;
  /** Jobs of different senders are different, also if they have the same id. */
  idsPerSender?: boolean;
  /** Gets gaps, outages, and rejected or blocked messages; by default they are warnings on the console. */
  onEvent?: (event: MemberEvent) => void;
  /** Aborts the joining; it has no effect afterwards. */
  signal?: AbortSignal;
}

export class Member implements AsyncIterable<Job> {
  readonly #stop = new AbortController();
  readonly #changed = new Condition();
  readonly #relays: Failover;
  readonly #inFlightMax: number;
  readonly #onEvent: (event: MemberEvent) => void;
  readonly #name = memberName();
  readonly #holder: Holder = {
    settle: (job, failure) => this.#settle(job, failure),
    finish: (job) => this.#settle(job, undefined, !this.#prefetch?.ahead),
    progress: (job) => {
      if (!this.#holds(job)) return;
      if (this.#stream) this.#send({ progress: [job.header.contentId] });
      else this.#progress.add(job.header.contentId);
    },
  };
  #request: JsonObject;
  readonly #earlier: EarlierRun | undefined;
  /** Set while it has joined. */
  #stream: SocketStream | undefined;
  /** How many have come on this stream. */
  #gaps = 0;
  #ackWaitMs = 0;
  /** How many jobs the relay may let it have: fewer than the limit after some had to be given back. */
  #window: number;
  /** As the relay knows it. */
  #openWindow = 0;
  /** The length of chains as the relay knows it; undefined if it makes none. */
  #chained: number | undefined;
  /** The last `receive` found nothing. */
  #isPolling = false;
  readonly #queue = new JobQueue();
  /** What the application has and has not settled, by content id. */
  readonly #held = new Map<string, Job>();
  /** Failures that wait for a connection, by content id. */
  readonly #unsent = new Map<string, Failure>();
  /** Those that no relay has saved. A repeated nak may count twice, but after a lost one its job would seem new. */
  readonly #unsaved = new Map<string, Failure & { reportId: number }>();
  /** The jobs whose progress waits for a connection. */
  readonly #progress = new Set<string>();
  readonly #reports = new Reports((report) => this.#stream?.send({ type: "report", gaps: this.#gaps, ...report }));
  readonly #owners: OwnerCheck;
  readonly #decryption: Decryption;
  /** Why it cannot read the group's jobs. It stays connected, so that they go back without an attempt. */
  #denial: Error | undefined;
  #prefetch: Prefetch | undefined;
  #failure: { error: unknown } | undefined;
  readonly #health = new Health(() => [this.#relays.current.http, "groups"]);
  #closed = false;
  /** When `hurry` was called. */
  #hurriedAt = Infinity;
  /** Whether a report has been unsaved for too long since then. */
  #gaveUp = false;

  static async join(
    relay: Connection,
    topic: string,
    group: string,
    options: MemberOptions,
    key: ReaderKey,
  ): Promise<Member> {
    // Ignoring it would run the jobs of every key.
    if ((options as { senders?: unknown }).senders) throw new ArgumentError("a group cannot be limited to senders");
    const member = new Member(relay, topic, group, options, key);
    return opening(member.#stop, options.signal, async () => {
      member.#run(Witnesses.of(relay)).catch((error: unknown) => {
        member.#failure = { error };
        member.#health.fail(error);
        member.#changed.notify();
      });
      await member.#changed.until(() => member.#relays.opened || !!member.#failure, member.#stop.signal);
      if (member.#failure) throw member.#failure.error;
      await member.#owners.open(topic);
      return member;
    });
  }

  private constructor(
    relay: Connection,
    readonly topic: string,
    readonly group: string,
    { maxInFlight = 1, onEvent = logMemberEvent, ...options }: MemberOptions,
    key: ReaderKey,
  ) {
    if (!Number.isInteger(maxInFlight) || maxInFlight < 1 || maxInFlight > WINDOW_MAX) {
      throw new ArgumentError(`maxInFlight must be from 1 to ${WINDOW_MAX}`);
    }
    this.#relays = new Failover(relay, topic, this.#stop.signal, "groups");
    this.#owners = new OwnerCheck(relay, this.#relays, options.owners);
    this.#decryption = new Decryption(relay, this.#relays, this.#owners, key);
    warnOfWildcards(topic);
    this.#window = this.#inFlightMax = maxInFlight;
    this.#onEvent = onEvent;
    const settings = Object.fromEntries(GROUP_OPTIONS.map((name) => [name, options[name]]));
    const start = startOf(options.start);
    this.#request = { topic, group, ...settings, start, format: "binary" };
    const [first = this.#relays.current] = this.#relays.all;
    if (start && start !== "earliest") this.#earlier = new EarlierRun(first.http.url, topic, group);
  }

  /** How long a job may go without `inProgress`, as the group has it. */
  get ackWaitMs(): number {
    return this.#ackWaitMs;
  }

  /** Returns the next job, or undefined after the timeout or once closed. */
  async receive(timeoutMs = Infinity): Promise<Job | undefined> {
    if (!(timeoutMs >= 0)) throw new ArgumentError("the timeout must be 0 or more milliseconds");
    const deadline = performance.now() + timeoutMs;
    if (!this.#queue.size) this.#window = Math.min(this.#inFlightMax + (this.#prefetch?.ahead ?? 0), 2 * this.#window);
    while (!this.#closed) {
      if (this.#denial) throw this.#denial;
      const hasRoom = this.#held.size < this.#inFlightMax;
      if (hasRoom) this.#window = Math.max(this.#window, this.#held.size + 1);
      // Only now, so that a member which is stuck in a job is not given more.
      this.#setWindow(Math.min(this.#window, WIDE_WINDOW_MAX));
      const job = hasRoom ? this.#queue.next() : undefined;
      if (job && this.#queue.waitedMs(job) > this.#ackWaitMs / 2) {
        this.#pause(); // handlers that never wait have kept its timer out
        continue;
      }
      if (job) {
        this.#queue.remove([job]);
        this.#held.set(job.header.contentId, job);
        this.#isPolling = false;
        return job;
      }
      if (this.#failure) throw this.#failure.error;
      const leftMs = deadline - performance.now();
      if (leftMs <= 0) break;
      await this.#changed.wait(leftMs);
    }
    this.#isPolling = true;
    return undefined;
  }

  async *[Symbol.asyncIterator](): AsyncGenerator<Job, void> {
    for (let job; (job = await this.receive());) yield job;
  }

  /** Gives back the jobs that are not settled, without an attempt, and waits briefly for its acknowledgements. */
  async close(): Promise<void> {
    if (this.#closed) return;
    this.#closed = true;
    if (!this.#failure && !this.#denial) this.#health.fail(CLOSED); // a worker closes its failed member, and the cause must stay
    this.#changed.notify();
    this.#pause();
    this.#release([...this.#held.keys()], 0);
    // Its answer follows all deliveries that are under way, which `#deliver` gives back.
    const last = this.#stream && !this.#gaveUp ? this.#reports.sync() : this.#reports.lastUnawaited;
    await this.#saved(last, this.#relays.failoverMs).catch(() => undefined);
    if (!this.#reports.isSaved(this.#reports.lastUnawaited)) logWarning(new UnreachableError(NOT_SAVED));
    this.#stop.abort();
  }

  /** Has it fetch jobs beyond `maxInFlight` for a fast handler, which never collects them. */
  static prefetch(member: Member, prefetch: Prefetch): void {
    member.#prefetch = prefetch;
  }

  /** From now on an acknowledgement waits one timeout at most, because the process is about to end. */
  static hurry(member: Member): void {
    member.#hurriedAt = Math.min(member.#hurriedAt, performance.now());
    member.#changed.notify();
  }

  /** Returns whether it is connected and in its group; see `Client.status`. */
  status(timeoutMs?: number): Promise<ClientStatus> {
    return readStatus(this.#relays.current.http.connection, [this], timeoutMs);
  }

  async #run(witnesses: Witnesses): Promise<never> {
    healthOf.set(this, this.#health);
    const relays = this.#relays;
    const [first, stayUntil] = [relays.current, performance.now() + relays.failoverMs];
    let outage = false;
    const placement = new Placement(relays, witnesses, () => this.#held.size > 0);
    const moveTo = (move: Move): void => {
      if (!this.#stream || move.from !== relays.current) return;
      if (move.reason) this.#onEvent({ type: "disconnected", error: whyLeft(move) });
      [relays.current, outage] = [move.to, !!move.reason];
      this.#stream.close();
    };
    for (let isPlacing = relays.all.length < 2; ;) {
      const gateway = relays.current;
      const attempt = { hasJoined: false };
      try {
        await this.#serve(gateway, () => {
          if (outage) this.#onEvent({ type: "reconnected", relay: gateway.http.url });
          [outage, attempt.hasJoined] = [false, true];
          if (isPlacing) return;
          isPlacing = true;
          // It ends with the member; after another error, such as a token callback's, the next join starts it.
          placement.run(moveTo, () => !this.#failure).catch(() => (isPlacing = false));
        });
        await relays.pause(0);
      } catch (error) {
        if (!isRelayError(error)) throw error;
        if (relays.opened) {
          if (error instanceof RemoteError) this.#onEvent({ type: "rejected", relay: gateway.http.url, error });
          else if (!outage) this.#onEvent({ type: "disconnected", error });
        }
        outage = relays.opened;
        this.#health.fail(error);
        const away = error instanceof UnreachableError || (error instanceof RefusedError && error.status >= 500);
        const impaired = error instanceof RefusedError && error.problem["code"] === "gateway.impaired";
        placement.failed(gateway, !away);
        // After the end of a stream its relay gets one try, since only the connection may have been at fault.
        const waits = relays.opened ? attempt.hasJoined : gateway === first && performance.now() < stayUntil;
        const stays = waits && away && !impaired && relays.all.length > 1;
        await (stays && !gateway.http.state.silent ? relays.pause(0) : relays.failed(error));
      }
    }
  }

  async #serve(gateway: Gateway, onJoined: () => void): Promise<void> {
    const { http, topic } = gateway;
    const { boundNetwork } = await this.#relays.limits(gateway);
    // The group may exist at an earlier relay, with messages that it has not handled.
    const request = gateway === this.#relays.all[0] ? this.#request : { ...this.#request, start: undefined };
    const holding = [...this.#held.keys(), ...this.#unsent.keys()].slice(0, WINDOW_MAX);
    const stream = await openStream(http, "join", { ...request, member: this.#name, holding, timers: "job" });
    let attempts = new Map<string, number>();
    const packs = new PackDeliveries();
    try {
      for await (const frame of stream.frames()) {
        if (typeof frame !== "string") {
          if (!this.#stream) throw new RemoteError(`${http.url}: the stream does not start with "joined"`);
          for await (const record of verifiedRecords(frame, topic, boundNetwork)) {
            await this.#owners.settle(record, stream.arrivedAt).catch(this.#deny);
            await this.#deliver(record, attempts, packs, gateway);
          }
          attempts.clear();
          continue;
        }
        const event = parseFrame(http.url, frame);
        if (event?.type === "gap" || event?.type === "missed") {
          try {
            this.#onEvent(event.type === "gap" ? { ...event, topic: this.topic } : event);
          } finally {
            // Or a callback that throws at a gap would end every later worker too.
            this.#send({ gaps: ++this.#gaps });
          }
        }
        const value = object(JSON.parse(frame));
        if (value["type"] === "joined" && parsing(http.url, () => this.#mustRewind(value))) return;
        parsing(http.url, () => {
          if (value["type"] === "joined") this.#joined(stream, value);
          if (value["type"] === "records") packs.announce(value);
          if (value["type"] === "revoked") this.#revoked(value["ids"]);
          if (value["type"] === "saved") this.#confirmed(integer(value["id"]));
          if (value["type"] === "attempts") {
            const given = Object.entries(object(value["attempts"]));
            attempts = new Map(given.map(([id, attempt]) => [hex(id, 32), integer(attempt)]));
          }
        });
        if (value["type"] === "blocked") this.#onEvent(parsing(http.url, () => blockedOf(value)));
        if (value["type"] === "joined") onJoined();
        this.#changed.notify();
      }
    } finally {
      stream.close();
      [this.#stream, this.#openWindow] = [undefined, 0];
      this.#queue.remove();
      // The relay has had the failure of a job that it has delivered again.
      for (const [id, failure] of this.#unsaved) if (!this.#held.has(id)) this.#unsent.set(id, failure);
      this.#unsaved.clear();
    }
  }

  #confirmed(lastId: number): void {
    this.#reports.saved(lastId);
    for (const [id, { reportId }] of this.#unsaved) if (reportId <= lastId) this.#unsaved.delete(id);
  }

  /** Returns whether the group of an earlier run was lost; the next join then asks to go back. */
  #mustRewind(joined: JsonObject): boolean {
    const memberSince = this.#request["memberSince"] ? undefined : this.#earlier?.lostSince(joined);
    if (memberSince) this.#request = { ...this.#request, memberSince, start: undefined };
    return !!memberSince;
  }

  #joined(stream: SocketStream, joined: JsonObject): void {
    this.#earlier?.save(joined);
    this.#ackWaitMs = integer(joined["ackWaitMs"]);
    this.#gaps = 0;
    this.#chained = joined["leases"] === true ? 0 : undefined;
    for (const [name, value] of Object.entries(object(joined["previous"] ?? {}))) {
      const change = `from ${JSON.stringify(value)} to ${JSON.stringify(this.#request[name])}`;
      if (GROUP_OPTIONS.some((each) => each === name)) {
        console.warn(`luxrelay: this member has changed ${name} of the group ${this.group} ${change}, for all members`);
      }
    }
    [this.#stream, this.#health.outage] = [stream, undefined];
    this.#request = { memberSince: integer(joined["createdAt"]), ...this.#request, start: undefined };
    this.#relays.opened = this.#relays.patient = true;
    this.#relays.succeeded();
    this.#reports.repeat();
    this.#sendFailures();
    if (this.#progress.size) this.#send({ progress: [...this.#progress] });
    this.#progress.clear();
    // The first window marks the end of the repeated reports; the relay then releases the jobs that never came.
    this.#send({ window: 0, records: true });
  }

  /** Forgets the deliveries that have timed out; without ids, all have. */
  #revoked(ids: unknown): void {
    const named = ids === undefined ? undefined : new Set(array(ids).map((id) => hex(id, 32)));
    const isVoid = (job: Job): boolean => named?.has(job.header.contentId) ?? true;
    const held = [...this.#held.values()].filter(isVoid);
    for (const job of held) this.#held.delete(job.header.contentId);
    this.#giveBack(this.#queue.chainedAfter([...held, ...this.#queue.remove(this.#queue.jobs().filter(isVoid))]));
    this.#openWindow = 0;
  }

  async #deliver(
    record: MessageRecord,
    attempts: ReadonlyMap<string, number>,
    packs: PackDeliveries,
    gateway: Gateway,
  ): Promise<void> {
    const { header, late } = record;
    const { indexes, order } = packs.arrived(record) ?? {};
    const all = indexes?.map((index) => recordId(header.contentId, index)) ?? [header.contentId];
    // The application still has the others from an earlier connection, and settles both deliveries.
    const ids = new Set(all.filter((id) => !this.#held.has(id)));
    if (!ids.size) return;
    const refused = !this.#denial && this.#owners.refusal(record);
    if (refused) {
      for (const id of ids) this.#unsent.set(id, { delayMs: undefined, error: REFUSED + refused.reason });
      this.#sendFailures();
      this.#onEvent(refused);
      return;
    }
    if (isUnverifiable(header)) {
      // As a failure, so that it goes to a member in Python or becomes a dead letter.
      this.#onEvent({
        type: "gap",
        lane: header.namespaceId,
        first: header.seq,
        last: header.seq,
        reason: "unverifiable",
        topic: this.topic,
      });
      this.#send({ nak: delays([...ids], PAYLOAD_PAUSE_MS) });
      return;
    }
    const source = record.payload ?? packs.kept(header) ?? (await this.#payload(header, gateway));
    let contents = source && (indexes ? packs.records(header, source, indexes) : [onlyContent(header, source)]);
    if (contents && !this.#denial && this.#decryption.concerns(record, contents)) {
      contents = await this.#decryption.open(record, contents).catch(this.#deny);
    }
    if (!contents || this.#closed || this.#denial) {
      this.#release([...ids], source ? 0 : PAYLOAD_PAUSE_MS);
      return;
    }
    const lastOfKey = new Map<string | undefined, Job>();
    const leftOut: Job[] = [];
    for (const content of contents) {
      const id = indexes ? recordId(header.contentId, content.index ?? 0) : header.contentId;
      const job = new Job(header, content, late, this.topic, attempts.get(id) ?? 1, this.#holder);
      const key = order === "key" ? job.key : order ? "all" : undefined;
      if (ids.has(id) && !content.failure) this.#enqueue(job, lastOfKey.get(key));
      else leftOut.push(job);
      if (ids.has(id) && content.failure) this.#refuse(job, content.failure);
      if (key) lastOfKey.set(key, job);
    }
    this.#giveBack(this.#queue.chainedAfter(leftOut)); // they would wait in vain
  }

  /** Takes no more jobs if an error says that this member cannot read them; throws any other. */
  readonly #deny = (error: unknown): undefined => {
    if (!(error instanceof DecryptionError || error instanceof PolicyError)) throw error;
    this.#denial = error;
    this.#health.fail(error);
    this.#pause();
  };

  /** Makes a dead letter of a job that no reader can decrypt, and gives back one that another reader can. */
  #refuse(job: Job, error: DecryptionError): void {
    const { contentId } = job.header;
    if (error.reason === "damaged") this.#unsent.set(contentId, { delayMs: undefined, error: REFUSED + error.message });
    else this.#release([contentId], EARLIER_PAUSE_MS);
    this.#sendFailures();
    this.#onEvent(refusalOf(job, error));
  }

  #enqueue(job: Job, earlier: Job | undefined): void {
    // An application that polls must find at its next call what has come since the last.
    const holdMs = Math.min(this.#isPolling && !earlier ? Infinity : HOLD_MS, this.#ackWaitMs / 2);
    const stopTimer = after(holdMs, () => {
      this.#pause();
    });
    this.#queue.add(job, earlier, stopTimer);
    this.#changed.notify();
  }

  /** Returns undefined if no relay gives it now; throws if this one has altered it, or withholds what another has. */
  async #payload(header: Header, gateway: Gateway): Promise<Uint8Array | undefined> {
    try {
      return await gateway.payload(header);
    } catch (error) {
      if (error instanceof RemoteError || !isRelayError(error)) throw error;
    }
    for (const other of this.#relays.others(gateway)) {
      if (!(await orNothing(other.payload(header)))) continue;
      throw new RemoteError(
        `${gateway.http.url} does not give the payload of message ${header.seq}, which another has`,
      );
    }
    return undefined;
  }

  /** Gives back the jobs that wait, and takes no more until the application asks. */
  #pause(): void {
    this.#window = 1;
    this.#prefetch?.reset();
    this.#setWindow(0);
    this.#giveBack(this.#queue.jobs());
    this.#changed.notify(); // a call may wait, if they were behind a slow job of their key
  }

  #giveBack(jobs: Job[]): void {
    const ids = this.#queue.remove(jobs).map((job) => job.header.contentId);
    this.#release(ids, 0);
  }

  #holds(job: Job): boolean {
    return this.#held.get(job.header.contentId) === job;
  }

  async #settle(job: Job, failure?: Failure, waits = true): Promise<void> {
    if (this.#stop.signal.aborted) throw new ArgumentError("the member is closed");
    const { contentId } = job.header;
    // After its timeout it has failed already, and a failure would hit the next delivery.
    if (this.#holds(job)) {
      this.#held.delete(contentId);
      if (failure) {
        this.#unsent.set(contentId, failure);
        this.#giveBack(this.#queue.chainedAfter([job]));
      } else {
        this.#queue.succeed(job);
      }
      this.#sendFailures();
      this.#changed.notify();
    }
    if (failure) return;
    const isAwaited = waits || this.#reports.unsavedAcks >= UNSAVED_ACKS_MAX;
    const reportId = this.#reports.ack(job, isAwaited);
    if (isAwaited) await this.#saved(reportId, SAVE_MS);
  }

  #sendFailures(): void {
    if (!this.#stream || !this.#unsent.size) return;
    for (const [id, { delayMs, error }] of this.#unsent) {
      const errors = error && { errors: { [id]: error } };
      this.#send({ ...(delayMs === undefined ? { reject: [id] } : { nak: { [id]: delayMs } }), ...errors });
    }
    const reportId = this.#reports.sync();
    for (const [id, failure] of this.#unsent) this.#unsaved.set(id, { ...failure, reportId });
    this.#unsent.clear();
  }

  #setWindow(window: number): void {
    const chained = this.#chained === undefined ? undefined : (this.#prefetch?.chained ?? 0);
    if (!this.#stream || (window === this.#openWindow && chained === this.#chained)) return;
    [this.#openWindow, this.#chained] = [window, chained];
    this.#send({ window, chained });
  }

  /** In one report, whose order the relay keeps: it puts each report's jobs before all that wait. */
  #release(ids: readonly string[], delayMs: number): void {
    if (ids.length) this.#send({ release: delays(ids, delayMs) });
  }

  #send(report: JsonObject): void {
    this.#reports.flush(); // a smaller window, or the release of other jobs, must not overtake them
    this.#stream?.send({ type: "report", gaps: this.#gaps, ...report });
  }

  async #saved(id: number, timeoutMs: number): Promise<void> {
    const [began, { signal }] = [performance.now(), this.#stop];
    const leftMs = (): number =>
      Math.min(began + timeoutMs, Math.max(began, this.#hurriedAt) + this.#relays.failoverMs) - performance.now();
    while (!this.#reports.isSaved(id) && !this.#failure && !signal.aborted && leftMs() > 0) {
      await this.#changed.wait(leftMs(), signal);
    }
    if (this.#reports.isSaved(id)) return;
    this.#gaveUp ||= this.#hurriedAt < Infinity;
    throw new UnreachableError(NOT_SAVED);
  }
}

function startOf(start: unknown): string | number | undefined {
  if (start === undefined || start === "earliest" || start === "latest") return start;
  if (start instanceof Date && !isNaN(start.getTime())) return Math.max(1, start.getTime());
  throw new ArgumentError('start must be "earliest", "latest" or a Date');
}

/** Returns the content of a message that is one job. Acknowledging a whole pack would finish records that have not run. */
function onlyContent(header: Header, source: Uint8Array | Excerpt): Content {
  const [content] = contentsOf(source);
  if (content && content.index === undefined) return content;
  throw new RemoteError(`message ${header.seq} of lane ${header.namespaceId} is a pack, and came without its records`);
}

function delays(ids: readonly string[], delayMs: number): JsonObject {
  return Object.fromEntries(ids.map((id) => [id, delayMs]));
}

function blockedOf(frame: JsonObject): MemberEvent {
  const { namespaceId, seq, contentId, reason, detail } = frame;
  const message = { lane: hex(namespaceId, 20), seq: integer(seq), contentId: hex(contentId, 32) };
  return { type: "blocked", ...message, reason: string(reason), detail: string(detail) };
}
