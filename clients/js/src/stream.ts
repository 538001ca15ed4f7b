/** Keeps a subscription open at some relay, and gives its events to the reader. */

import type { SocketStream } from "./socket-stream.js";
import { logWarning, RemoteError, UnreachableError } from "./errors.js";
import { type Failover, isRelayError, type Move } from "./failover.js";
import { parseFrame, type StreamEvent, subscribeFrames } from "./frames.js";
import type { Gateway } from "./gateway.js";
import type { Inbox } from "./inbox.js";
import { isUnverifiable } from "./header.js";
import type { Topic } from "./namespace.js";
import type { Input, Subscribed } from "./reader/actions.js";
import { CLOCKS_APART_MS } from "./reader/lanes.js";
import { ReaderDriver } from "./reader-driver.js";
import type { Senders } from "./senders.js";
import { openStream } from "./relay-socket.js";
import { LANES_LIMIT_MAX, type Position } from "./position.js";
import { type MessageRecord, verifiedRecords } from "./records.js";
import { clockOffset, latestStarts } from "./relay-heads.js";
import type { StartMembers } from "./start.js";
import type { Health } from "./status.js";
import { after } from "./wait.js";
import type { Witnesses } from "./witnesses.js";

/** With several relays, the first subscription must be taken within so many timeouts; later a witness shows it. */
const OPENING_TIMEOUTS = 3;

/** Merges the frames that list the lanes' starts. They apply only together, since a lane without one is read from 0. */
function withStarts(head: Subscribed | undefined, event: StreamEvent | undefined, url: string): Subscribed {
  if (!head && event?.type === "subscribed") return event;
  if (!head || event?.type !== "positions" || head.lanes.length > LANES_LIMIT_MAX) {
    throw new RemoteError(`${url}: the stream does not start with "subscribed" and its positions`);
  }
  for (const lane of event.lanes) head.lanes.push(lane);
  return { ...head, more: event.more };
}

export class Stream {
  readonly driver: ReaderDriver;
  /** Whether a frame is being handled, so that others may wait behind it. */
  isHandling = false;
  /** How long the relay keeps messages; ten minutes until it has said. */
  retentionMs = 600_000;
  #handledBytes = 0;
  /** The timestamp of the message that waits here, and the age of the last one when it came. */
  #readingMs = 0;
  #delayMs: number | undefined;
  #stream: SocketStream | undefined;
  #outage = false;
  /** It doubles, so that many positions get through a slow link. */
  #openingTimeouts = OPENING_TIMEOUTS;

  constructor(
    private readonly relays: Failover,
    private readonly position: Position,
    private readonly inbox: Inbox,
    private readonly senders: Senders,
    witnesses: Witnesses,
    /** Where a new position starts; undefined once it has begun, since nothing may be skipped then. */
    private start: StartMembers | undefined,
    private readonly health: Health,
  ) {
    this.driver = new ReaderDriver(relays, position, inbox, senders, witnesses, this, !!start);
  }

  /** Grows while the relay's socket is in use, or this stream works through what has arrived. */
  get bytes(): number {
    return this.relays.current.http.state.receivedBytes + this.#handledBytes;
  }

  /** Returns the age of the oldest unfinished message, given the oldest timestamp of those that have left the stream. */
  lagMs(oldestMs: number): number {
    const { offsetMs, reader } = this.driver;
    // Until the stream shows more, all since the saved position may be unread.
    const sinceMs = this.#readingMs || (this.#delayMs === undefined && reader.completeMs) || Infinity;
    return Math.max(Date.now() + offsetMs - Math.min(oldestMs, sinceMs), this.#delayMs ?? 0);
  }

  /** Runs until the subscriber closes, or no relay can serve it. */
  async run(): Promise<never> {
    for (;;) {
      await this.inbox.room();
      const gateway = this.relays.current;
      try {
        await this.#read(gateway);
        await this.relays.pause(0);
      } catch (error) {
        await this.#failed(gateway, error);
      }
    }
  }

  /** Continues at another relay. */
  moveTo(gateway: Gateway): void {
    this.relays.current = gateway;
    this.#outage = true;
    this.#stream?.close();
  }

  /** Leaves each relay that becomes impaired for a better one. */
  async watch(): Promise<never> {
    for (;;) this.#leave(await this.relays.untilBetter(this.relays.signal));
  }

  #leave(move: Move | undefined): boolean {
    const { relays, inbox } = this;
    const warn = (error: Error): void => {
      inbox.put({ type: "disconnected", error });
    };
    if (!relays.move(move, relays.opened ? warn : logWarning)) return false;
    if (relays.opened) this.moveTo(relays.current);
    return true;
  }

  async #read(gateway: Gateway): Promise<void> {
    const { http } = gateway;
    const { patterns, all } = this.relays;
    // A browser hides why a handshake failed. This call shows a refused token, and refreshes it.
    const { boundNetwork, positionsMax } = await this.relays.limits(gateway);
    // A start at the last messages or at a time is found in the relay's history.
    if (this.#leave(await this.relays.better(this.start && !("after" in this.start) ? "history" : undefined))) return;
    this.position.limit(positionsMax);
    if (this.#startsAtLatest && all.length > 1) await this.#startAtHeads();
    const { driver } = this;
    const [request, rest] = subscribeFrames(this.relays, driver.reader, this.start);
    const stream = (this.#stream = await openStream(http, "subscribe", request, rest));
    const waitMs = this.relays.opened || all.length < 2 ? Infinity : this.#openingTimeouts * http.timeoutMs;
    const stopWaiting = after(waitMs, () => {
      if (this.relays.opened) return;
      this.#openingTimeouts *= 2;
      stream.close(new UnreachableError(`${http.url} has not taken the subscription within ${waitMs} ms`));
    });
    const take = async (data: Uint8Array, topic: Topic | undefined): Promise<void> => {
      if (!topic) throw new RemoteError(`${http.url}: a message came before the name of its topic`);
      for await (const record of verifiedRecords(data, topic, boundNetwork)) {
        if (!record.late) this.#readingMs = record.header.timestamp;
        await this.senders.owners?.settle(record, stream.arrivedAt);
        await this.#handle(record.payload ? record : await this.#withPayload(record, gateway));
      }
    };
    try {
      if (gateway !== this.relays.current) return; // `moveTo` was called meanwhile
      driver.setTime();
      driver.reader.opened(
        all.indexOf(gateway),
        ["after", "last", "since"].some((name) => request[name]),
      );
      let subscribed: Subscribed | undefined;
      let topic = patterns ? undefined : gateway.topic;
      for await (const frame of stream.frames()) {
        if (gateway !== this.relays.current) return;
        this.isHandling = true;
        const event = typeof frame === "string" ? parseFrame(http.url, frame) : undefined;
        if (!subscribed || subscribed.more) {
          subscribed = withStarts(subscribed, event, http.url);
          if (!subscribed.more) await this.#subscribed(subscribed, gateway);
        } else if (event?.type === "topic") topic = patterns?.learn(event.name) ?? topic;
        else if (event?.type === "rest") await take(event.data, patterns?.learn(event.name) ?? topic);
        else if (event && event.type !== "subscribed" && event.type !== "positions") await this.#handle(event);
        if (typeof frame !== "string") await take(frame, topic);
        this.isHandling = false;
        if (this.#readingMs) [this.#delayMs, this.#readingMs] = [driver.reader.table.clockMs - this.#readingMs, 0];
        this.#handledBytes += frame.length;
      }
    } finally {
      stopWaiting();
      driver.reader.closed();
      this.isHandling = false;
      stream.close();
    }
  }

  get #startsAtLatest(): boolean {
    return !!this.start && "after" in this.start && this.start.after === "latest";
  }

  async #startAtHeads(): Promise<void> {
    const { table } = this.driver.reader;
    for (const [name, start] of await latestStarts(this.relays)) {
      // The heads of several relays have shown that its date is true, whatever this clock says.
      const origin = { seq: start.seq, timestamp: Math.max(start.timestamp, table.clockMs) };
      if (start.seq > (table.lanes.get(name)?.seq ?? 0)) this.position.update(name, { ...start, origin });
      table.lanes.set(name, { ...this.position.of(name) });
    }
  }

  /** A large payload reaches a relay after its header; without it, the message becomes a gap. */
  async #withPayload(record: MessageRecord, gateway: Gateway): Promise<MessageRecord> {
    if (isUnverifiable(record.header) || !this.senders.accepts(record)) return record;
    for (const each of [gateway, ...this.relays.others(gateway)]) {
      try {
        return { ...record, payload: await each.payload(record.header) };
      } catch (error) {
        if (!isRelayError(error) || (error instanceof RemoteError && each === gateway)) throw error;
      }
    }
    return record;
  }

  async #handle(event: Input): Promise<void> {
    const { relays, driver } = this;
    if (event.type === "live") relays.succeeded();
    if (event.type === "live" || event.type === "progress") this.#delayMs = 0;
    if (event.type === "gap") {
      const { patterns, current } = relays;
      await this.#take({
        ...event,
        topic: patterns ? event.topic && patterns.learn(event.topic).name : current.topic.name,
      });
    } else await this.#take(event);
    driver.reader.table.limit(this.position.lanesMax);
  }

  async #take(event: Input): Promise<void> {
    // The inbox may hold no message, while some wait unseen behind this event.
    if (this.inbox.isFull) this.#readingMs ||= Date.now() + this.driver.offsetMs - this.lagMs(Infinity);
    await this.driver.take(event);
  }

  async #subscribed(subscribed: Subscribed, gateway: Gateway): Promise<void> {
    const { relays, position, start, driver } = this;
    const { nowMs, expiredMs, forgottenMs } = subscribed;
    if (expiredMs) this.retentionMs = Math.max(1000, nowMs - expiredMs);
    driver.offsetMs = await clockOffset(relays, nowMs);
    if (start) {
      const clockMs = Date.now() + driver.offsetMs;
      const skippedMs = "last" in start ? expiredMs : "since" in start ? start.since - 1 : start.after ? Infinity : 0;
      position.startMs = Math.max(0, Math.min(skippedMs, Math.min(clockMs, Date.now()) - CLOCKS_APART_MS));
      if ("last" in start) for (const [packId, index] of subscribed.skip ?? []) position.open(packId, index);
      position.passedMs = Math.min(expiredMs, clockMs);
      position.completeMs = this.#startsAtLatest ? nowMs : Math.max(forgottenMs, expiredMs, 1);
    }
    if (this.#outage) this.inbox.put({ type: "reconnected", relay: gateway.http.url });
    [this.#outage, this.health.outage] = [false, undefined];
    // A subscription by pattern names every lane, and needs no time to resume.
    await this.#take(relays.patterns ? { ...subscribed, since: 0 } : subscribed);
    if (start) position.since = driver.reader.since;
    [this.start, relays.opened] = [undefined, true];
    this.inbox.changed.notify();
  }

  async #failed(gateway: Gateway, error: unknown): Promise<void> {
    if (!this.relays.signal.aborted) this.health.fail(error);
    if (this.relays.opened && isRelayError(error)) {
      if (error instanceof RemoteError) this.inbox.put({ type: "rejected", relay: gateway.http.url, error });
      else if (!this.#outage) this.inbox.put({ type: "disconnected", error });
      this.#outage = true;
    }
    await this.relays.failed(error);
  }
}
