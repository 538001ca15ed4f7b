/**
 * Runs a subscriber's `Reader`: it gives it the time, answers its requests, and calls its two timers.
 *
 * The stream, the check against the witnesses and the search for open gaps need no lock, since the reader's items are
 * put into the inbox as it emits them. A task waits for room before it reads, and never after.
 */

import { Claims } from "./claims.js";
import { RefusedError, RemoteError } from "./errors.js";
import { excerptOf, withAllRecords } from "./excerpt-check.js";
import { type Failover, isRelayError, orNothing } from "./failover.js";
import type { Gateway, LaneEnd } from "./gateway.js";
import type { Inbox } from "./inbox.js";
import type { Position } from "./position.js";
import { fetchRanges } from "./range-fetcher.js";
import { covers } from "./ranges.js";
import type { Fetch, Input, Item, Request, Steps } from "./reader/actions.js";
import { LaneTable, UNREAD } from "./reader/lanes.js";
import { Reader, WAIT_PERIODS } from "./reader/machine.js";
import { dateOf } from "./reader/retired.js";
import { type Answer, answerOfHead } from "./reader/verdicts.js";
import { firstOf, type MessageRecord } from "./records.js";
import { RelayHeads } from "./relay-heads.js";
import type { Senders } from "./senders.js";
import { after, Condition, sleep } from "./wait.js";
import type { Reader as Witnessed, Witnesses } from "./witnesses.js";

/** A gap that stays is asked for less and less often, down to once in so many intervals. */
const INTERVALS_MAX = 12;
/** The checks that a new head may need before it is fetched. */
const CHECKS_OF_A_HEAD = 3;
/** Beyond so many excerpts that wait for a confirmation, the first relay's word counts. */
const UNCONFIRMED_MAX = 4096;

/** What the driver needs of the stream. */
export interface Streaming {
  /** Grows while the relay's socket is in use, or the stream works through what has arrived. */
  readonly bytes: number;
  /** Whether a frame is being handled, so that others may wait behind it. */
  readonly isHandling: boolean;
  moveTo(gateway: Gateway): void;
}

export class ReaderDriver implements Witnessed {
  readonly reader: Reader;
  /** What to add to this machine's clock. */
  offsetMs = 0;
  readonly #heads: RelayHeads;
  readonly #checkDue = new Condition();
  readonly #gapsDue = new Condition();
  #intervals = 0;
  #alarmsUntil = 0;
  #alarms: (() => void)[] = [];
  /** The reader is at work, so no message of a witness is. */
  #isStepping = false;
  #pausedMs = 0;
  /** The relays that have not answered in this round of the search for open gaps. */
  readonly #failed = new Set<Gateway>();
  /** Since when each of some excerpts has been waiting for a confirmation, by content id. */
  readonly #unconfirmed = new Map<string, number>();

  constructor(
    readonly relays: Failover,
    position: Position,
    private readonly inbox: Inbox,
    private readonly senders: Senders,
    private readonly witnesses: Witnesses,
    private readonly stream: Streaming,
    isNew: boolean,
  ) {
    const emit = (item: Item): void => {
      if (item.type === "lane" && (item.position.gaps.length || item.position.doubt)) this.#hurry();
      if (item.type !== "started") inbox.put(item);
      else for (const [name, lane] of relays.opened ? [] : item.lanes) position.update(name, lane);
    };
    const table = new LaneTable(position.forReader(), { ...position.memory(), senders, start: position }, emit);
    const { since, horizonMs } = position;
    // A position that was saved without `completeMs` is as old as its newest message.
    const saved = { since, horizonMs, completeMs: position.completeMs || position.newestMs };
    const places = relays.all.map(({ http }) => http.url);
    const settings = { places, periodMs: relays.failoverMs, ...saved, expectsOldest: isNew && !relays.patterns };
    this.reader = new Reader(table, settings, () => new Claims(this.#isOwed));
    this.#heads = new RelayHeads(relays, table.lanes);
    this.setTime();
  }

  get lanes(): LaneTable["lanes"] {
    return this.reader.table.lanes;
  }

  claimsOf(witness: Gateway): Claims {
    return this.reader.claims[this.relays.all.indexOf(witness)] ?? new Claims(() => false);
  }

  moveTo(gateway: Gateway): void {
    this.stream.moveTo(gateway);
  }

  setTime(): void {
    this.reader.setTime(performance.now(), Date.now() + this.offsetMs);
  }

  /** Gives the reader an event of the stream. */
  async take(event: Input): Promise<void> {
    if (this.relays.opened) await this.inbox.room();
    const began = performance.now();
    if (event.type === "gap" && this.senders.owns(event.lane) === undefined) await this.#identify(event.lane);
    if (event.type === "record" && excerptOf(event)) event = await this.#confirmed(event);
    await this.#drive(this.reader.take(event));
    this.#pausedMs += performance.now() - began;
    // A stream fills only the gaps that it has itself reported, and the horizon may end one.
    const { unsettled, lanes, horizonMs } = this.reader.table;
    const isOld = (name: string): boolean => dateOf(lanes.get(name) ?? UNREAD) <= horizonMs;
    const { type } = event;
    if (type === "live" || type === "dropped" || (type === "progress" && [...unsettled].some(isOld))) this.#hurry();
  }

  /** Has the open gaps asked for soon. */
  #hurry(): void {
    this.#intervals = 0;
    this.#gapsDue.notify();
  }

  async refill(intervalMs: number): Promise<never> {
    const { signal } = this.relays;
    for (;;) {
      await this.#gapsDue.until(() => this.reader.table.unsettled.size > 0, signal);
      this.#intervals = Math.min(2 * this.#intervals + 1, INTERVALS_MAX);
      this.#failed.clear();
      await this.#drive(this.reader.refill());
      await sleep(intervalMs, signal);
      if (this.#intervals > 1) await this.#gapsDue.wait(intervalMs * (this.#intervals - 1), signal);
    }
  }

  async check(): Promise<never> {
    const { relays, inbox, stream, witnesses } = this;
    try {
      for (;;) {
        witnesses.add(this);
        const [began, bytes] = [performance.now(), stream.bytes];
        this.#pausedMs = 0;
        // The load is measured over a whole period.
        for (let leftMs; (leftMs = began + relays.failoverMs - performance.now()) > 0;) {
          await this.#checkDue.wait(leftMs, relays.signal);
          relays.signal.throwIfAborted();
        }
        const wasPaused = stream.isHandling || this.#pausedMs > relays.failoverMs / 4;
        const load = { receivedBytes: stream.bytes - bytes, wasPaused, ...inbox.waits(began) };
        const ignored = this.reader.claims.map(({ ignoredUntil }) => ignoredUntil);
        await this.#drive(this.reader.check(load));
        for (const [index, gateway] of relays.all.entries()) {
          if (this.claimsOf(gateway).ignoredUntil !== ignored[index]) witnesses.distrust(this, gateway);
        }
      }
    } finally {
      for (const cancel of this.#alarms) cancel();
      witnesses.delete(this);
    }
  }

  /** A hidden page runs a chain of timers once a minute, but not a timer that a socket's message has set. */
  readonly #isOwed = (head: LaneEnd): boolean => {
    const { table } = this.reader;
    const { failoverMs, signal } = this.relays;
    if (covers(table.lanes.get(head.lane)?.gaps ?? [], head.latestSeq)) this.#hurry();
    if (!table.owes(head)) return false;
    if (performance.now() >= this.#alarmsUntil && !signal.aborted && !this.#isStepping) {
      this.#alarmsUntil = performance.now() + failoverMs;
      const wake = this.#checkDue.notify.bind(this.#checkDue);
      const alarms = Array.from({ length: CHECKS_OF_A_HEAD }, (_, index) => after((index + 1) * failoverMs, wake));
      for (const cancel of this.#alarms.splice(0, Infinity, ...alarms)) cancel();
    }
    return true;
  };

  async #drive(steps: Steps): Promise<void> {
    for (let reply: Answer | boolean | undefined; ;) {
      this.setTime();
      this.#isStepping = true;
      const step = steps.next(reply);
      this.#isStepping = false;
      if (step.done) return;
      reply = await this.#reply(step.value);
      if (typeof reply !== "object" || !reply.messages) continue;
      const arrivedAt = performance.now();
      const messages = [];
      for (const record of reply.messages) {
        await this.senders.owners?.settle(record, arrivedAt);
        messages.push(excerptOf(record) ? await this.#confirmed(record) : record);
      }
      reply = { ...reply, messages };
    }
  }

  /** Until an excerpt is confirmed, or for as long as a gap waits for that, the pack counts as one still to come. */
  async #confirmed(given: MessageRecord): Promise<MessageRecord> {
    if (this.reader.table.has(given) || !this.senders.accepts(given)) return given;
    const [record, isConfirmed] = await withAllRecords(this.relays, given);
    const waits = this.#unconfirmed;
    const { contentId } = record.header;
    const since = waits.get(contentId) ?? performance.now();
    waits.delete(contentId);
    const hasWaited = performance.now() - since >= WAIT_PERIODS * this.relays.failoverMs;
    // No gap stays open for a contested message, so it would not be asked for again.
    if (isConfirmed || given.contested || hasWaited || waits.size >= UNCONFIRMED_MAX) return record;
    waits.set(contentId, since);
    return { ...record, payload: undefined };
  }

  async #reply(request: Request): Promise<Answer | boolean | undefined> {
    const { relays } = this;
    const at = (index: number): Gateway => relays.all[index] ?? relays.current;
    const own = at(this.reader.source);
    switch (request.type) {
      case "fetch":
        return this.#fetch(at(request.relay), request);
      case "prove":
        return orNothing(this.#prove(at(request.relay), request.head));
      case "lacks": {
        const head = await orNothing(own.head(request.head.lane));
        return head && Math.max(head.latestSeq, head.floorSeq) < request.head.latestSeq;
      }
      case "leave": {
        const witness = at(request.witness);
        // An impaired relay may be ahead in what only it was given; the subscriber would come back.
        const isWorse = (await relays.impairment(witness)) && (await relays.impairment(own)) === "";
        if (isWorse || !(await this.#allows(own, request.withheld)) || own !== relays.current) return false;
        this.witnesses.add(this);
        this.witnesses.move(own, witness);
        return true;
      }
    }
  }

  async #fetch(gateway: Gateway, fetch: Fetch): Promise<Answer | undefined> {
    const { relays, inbox } = this;
    if (relays.opened && !fetch.limit) await inbox.room();
    if (fetch.isPatient ? this.#failed.has(gateway) : gateway.http.state.silent) return undefined;
    // A relay that has the messages may not know the name.
    const { topic } = this.lanes.get(fetch.lane) ?? {};
    if (topic) relays.patterns?.recall(topic);
    try {
      return await fetchRanges(relays, this.#heads, gateway, fetch);
    } catch (error) {
      if (!isRelayError(error)) throw error;
      if (!fetch.isPatient) return undefined;
      if (error instanceof RemoteError) inbox.put({ type: "rejected", relay: gateway.http.url, error });
      // A refusal may be about this lane alone.
      else if (!(error instanceof RefusedError) || error.status >= 500 || [401, 408, 429].includes(error.status))
        this.#failed.add(gateway);
      await relays.pause(error instanceof RefusedError ? error.retryAfterMs : 0);
      return undefined;
    }
  }

  /** The timestamp has to match too, or a witness could claim a lane's next sequence in advance. */
  async #prove(witness: Gateway, { lane, latestSeq, latestTimestamp }: LaneEnd): Promise<Answer> {
    const { boundNetwork } = await this.relays.knownLimits(witness);
    for await (const record of (await witness.page(lane, [latestSeq, latestSeq], "", boundNetwork)).records) {
      const { namespaceId, seq, timestamp } = record.header;
      if (namespaceId !== lane || seq !== latestSeq) break;
      if (timestamp === latestTimestamp) return { messages: [record] };
    }
    const head = await this.#heads.head(witness, lane);
    const { deletedTo = 0, erased = [] } = head?.messages ? answerOfHead(head) : {};
    if (latestSeq > deletedTo && !covers(erased, latestSeq)) return {};
    const below = { lane, ranges: [[1, latestSeq - 1] as const], limit: 1, storedOnly: true };
    return fetchRanges(this.relays, this.#heads, witness, below, true);
  }

  /** Returns false if the token at a relay leaves a topic out of a pattern. */
  async #allows(gateway: Gateway, topic: string | undefined): Promise<boolean> {
    if (!this.relays.patterns || !topic) return true;
    const asked = gateway.json(`/v1/directory/heads?limit=1&pattern=${encodeURIComponent(topic)}`, () => true);
    return asked.catch((error: unknown) => {
      if (!isRelayError(error)) throw error;
      return !(error instanceof RefusedError && error.status === 403);
    });
  }

  /** The newest message of a lane shows whose it is. */
  async #identify(lane: string): Promise<void> {
    const { relays } = this;
    const newest = async (): Promise<void> => {
      const { boundNetwork } = await relays.knownLimits(relays.current);
      const record = await firstOf((await relays.current.newest(lane, boundNetwork)).records);
      if (record) this.senders.accepts(record);
    };
    await orNothing(newest());
  }
}
