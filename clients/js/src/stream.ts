/** Keeps a subscription open at some relay, and fills the inbox from it. */

import type { SocketStream } from "./socket-stream.js";
import { logWarning, RefusedError, RemoteError, UnreachableError } from "./errors.js";
import { type Failover, isRelayError, type Move } from "./failover.js";
import {
  type MoreStarts,
  type Named,
  OPTIONAL_MEMBERS,
  parseFrame,
  type StreamEvent,
  type Subscribed,
  subscribeFrames,
} from "./frames.js";
import type { Gateway } from "./gateway.js";
import { olderRelay } from "./responses.js";
import type { Inbox } from "./inbox.js";
import type { Fetched, Intake } from "./intake.js";
import { openStream } from "./relay-socket.js";
import { CLOCKS_APART_MS, LANES_LIMIT_MAX, type LaneStart, type Position } from "./position.js";
import { type MessageRecord, verifiedRecords } from "./records.js";
import { latestDate, latestStarts } from "./relay-heads.js";
import type { StartMembers } from "./start.js";
import { after } from "./wait.js";
import type { Witnesses } from "./witnesses.js";

/** Whatever horizon a relay names, a lane is kept for so many timeouts by this clock, up to ten minutes. */
const KEPT_TIMEOUTS = 120;
const KEPT_MS_MAX = 600_000;
const WAITING_MAX = 4096;
/** With several relays, the first subscription must be taken within so many timeouts; later the audit notices. */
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
  /** The horizon of the current relay when it took the subscription. */
  horizonMs = 0;
  /** Whether a frame is being handled, so that others may wait behind it. */
  isHandling = false;
  /** Of the last progress that the current relay has sent. */
  completeMs = 0;
  #awaitsOldest = false;
  /** The current relay's clock minus `performance.now`; 0 if it does not say. */
  #clockMs = 0;
  #handledBytes = 0;
  /** What the current relay has declared that it will not send: by date, by lane, or in lanes that it cannot follow. */
  #expiredMs = 0;
  readonly #waiting = new Map<string, number>();
  #dropsLanes = false;
  #stream: SocketStream | undefined;
  #outage = false;
  /** It doubles, so that many positions get through a slow link. */
  #openingTimeouts = OPENING_TIMEOUTS;
  readonly #omitted = new Set<string>();

  constructor(
    private readonly relays: Failover,
    private readonly position: Position,
    private readonly inbox: Inbox,
    private readonly intake: Intake,
    private readonly witnesses: Witnesses,
    /** Where a new position starts; undefined once it has begun, since nothing may be skipped then. */
    private start: StartMembers | undefined,
    private readonly onSubscribed: () => void,
  ) {}

  /** Grows while the relay's socket is in use, or this stream works through what has arrived. */
  get bytes(): number {
    return this.relays.current.http.state.receivedBytes + this.#handledBytes;
  }

  /** The current relay's time; 0 if it does not say. */
  get relayMs(): number {
    return this.#clockMs && this.#clockMs + performance.now();
  }

  /** Runs until the subscriber closes, or no relay can serve it. */
  async run(): Promise<never> {
    for (;;) {
      await this.inbox.drained();
      const gateway = this.relays.current;
      try {
        await this.#read(gateway);
        await this.relays.pause(0);
      } catch (error) {
        if (!this.#omitRefusedMember(error)) await this.#failed(gateway, error);
      }
    }
  }

  /** Continues at another relay. */
  moveTo(gateway: Gateway): void {
    this.relays.current = gateway;
    this.#outage = true;
    this.#stream?.close();
  }

  /** Names a relay for messages that another had, and leaves it, unless it has declared that it lacks them. */
  async blame(from: Gateway, { witness, newestMs, ...range }: Fetched): Promise<void> {
    if (newestMs <= this.#expiredMs || this.#dropsLanes || range.last <= (this.#waiting.get(range.lane) ?? 0)) return;
    if (!(await this.leave(from, witness))) return;
    await this.inbox.put({ type: "withheld", relay: from.http.url, witness: witness.http.url, ...range });
  }

  /** Moves the client's subscribers to a witness that is ahead; returns whether it has. */
  async leave(from: Gateway, witness: Gateway): Promise<boolean> {
    const { relays } = this;
    // An impaired relay may be ahead in what only it was given; the subscriber would come back.
    const worse = (await relays.impairment(witness)) && (await relays.impairment(from)) === "";
    if (worse || from !== relays.current) return false;
    this.witnesses.move(from, witness);
    return true;
  }

  /** Leaves each relay that becomes impaired for a better one. */
  async watch(): Promise<never> {
    for (;;) this.#leave(await this.relays.untilBetter(this.relays.signal));
  }

  #leave(move: Move | undefined): boolean {
    const { relays, inbox } = this;
    const warn = (error: Error): void => void inbox.put({ type: "disconnected", error }).catch(() => undefined);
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
    const omitted = new Set([...this.#omitted, ...(positionsMax ? [] : ["progress"])]);
    // An earlier relay gives no timestamps with the starts of a pattern.
    const undated = !!patterns && omitted.has("progress");
    this.position.limit(positionsMax);
    if (this.#startsAtLatest && (undated || all.length > 1)) {
      for (const [name, start] of await latestStarts(this.relays, undated)) this.position.begin(name, start);
    }
    const [request, rest] = subscribeFrames(this.relays, this.position, this.start, omitted);
    const stream = (this.#stream = await openStream(http, "subscribe", request, rest));
    const waitMs = this.relays.opened || all.length < 2 ? Infinity : this.#openingTimeouts * http.timeoutMs;
    const stopWaiting = after(waitMs, () => {
      if (this.relays.opened) return;
      this.#openingTimeouts *= 2;
      stream.close(new UnreachableError(`${http.url} has not taken the subscription within ${waitMs} ms`));
    });
    try {
      if (gateway !== this.relays.current) return; // `moveTo` was called meanwhile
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
        else if (event && event.type !== "subscribed" && event.type !== "positions") await this.#handle(event, gateway);
        if (typeof frame !== "string") {
          if (!topic) throw new RemoteError(`${http.url}: a message came before the name of its topic`);
          for (const record of verifiedRecords(frame, topic, boundNetwork)) {
            if (this.#awaitsOldest) await this.#noteOldest(record);
            await this.#blameFor(gateway, await this.intake.message(record, gateway));
          }
        }
        this.isHandling = false;
        this.#handledBytes += frame.length;
      }
    } finally {
      stopWaiting();
      this.isHandling = false;
      stream.close();
    }
  }

  /**
   * Counts a new reader as up to date until the first message of its topic's backlog. It gets no progress before the end
   * of that backlog, and a relay that restarts meanwhile cannot vouch for the time to live before its start.
   */
  async #noteOldest({ header, late }: MessageRecord): Promise<void> {
    this.#awaitsOldest = false;
    const completeMs = Math.min(header.timestamp - CLOCKS_APART_MS, this.position.beganMs);
    if (late || completeMs <= this.position.completeMs) return;
    await this.inbox.put({ type: "progress", completeMs, horizonMs: 0 });
  }

  async #blameFor(gateway: Gateway, fetched: Fetched | undefined): Promise<void> {
    if (fetched) await this.blame(gateway, fetched);
  }

  get #startsAtLatest(): boolean {
    return !!this.start && "after" in this.start && this.start.after === "latest";
  }

  async #handle(event: Exclude<StreamEvent, Subscribed | MoreStarts | Named>, gateway: Gateway): Promise<void> {
    const { relays, position, inbox, intake } = this;
    const { patterns } = relays;
    switch (event.type) {
      case "gap": {
        const topic = patterns ? event.topic && patterns.learn(event.topic).name : gateway.topic.name;
        const undated = (event.newestMs ?? 0) > Date.now() + CLOCKS_APART_MS;
        return this.#blameFor(gateway, await intake.gap({ ...event, topic, undated }, gateway));
      }
      case "live":
        relays.succeeded();
        for (const [lane, { seq }] of event.lanes) {
          if (position.startsAfresh && !intake.reached(lane)) continue;
          await this.#blameFor(gateway, await intake.passTo(lane, seq, gateway.topic.name || undefined, gateway));
          if (gateway !== relays.current) return;
        }
        return inbox.put({ type: "live" });
      case "progress": {
        const keptMs = Math.min(KEPT_TIMEOUTS * relays.failoverMs, KEPT_MS_MAX);
        this.completeMs = event.completeMs;
        return inbox.put({
          ...event,
          horizonMs: Math.min(event.horizonMs, Math.floor(Math.max(0, Date.now() - keptMs))),
        });
      }
      case "waiting":
        if (this.#waiting.size >= WAITING_MAX) this.#waiting.clear();
        this.#waiting.set(event.lane, event.last);
        break;
      case "dropped":
        this.#dropsLanes ||= event.lanes > 0;
    }
    return inbox.put(event);
  }

  /** Takes the relay's word for where lanes start. Only a reader that has asked for such a start does. */
  async #begin({ lanes, since, expiredMs, nowMs }: Subscribed): Promise<void> {
    const { relays, position, start } = this;
    const askedMs = start && "since" in start ? start.since : 0;
    // A lane without a date would never be compared. Only earlier relays, which give no time, omit that of a recent one.
    const earlyMs = Math.min(nowMs || Infinity, Date.now()) - CLOCKS_APART_MS;
    const dateOf = ({ seq, timestamp }: LaneStart): number => seq && (timestamp || (nowMs ? earlyMs : Infinity));
    const claimedMs = lanes.reduce((most, [, each]) => Math.max(most, dateOf(each)), since);
    const latestMs = relays.all.length > 1 ? await latestDate(relays, claimedMs) : undefined;
    const believed = (each: LaneStart, latestMs: number): number =>
      each.timestamp > latestMs ? earlyMs : Math.min(dateOf(each), latestMs);
    for (const [name, each] of lanes.filter(([name]) => start ?? !position.lanes.has(name))) {
      position.begin(name, latestMs ? { ...each, timestamp: Math.max(0, believed(each, latestMs)) } : each, since);
    }
    position.noteUnlisted();
    if (!start) return;
    if (!relays.patterns) position.since = Math.min(since, Math.max(latestMs ?? since, askedMs));
    const skippedMs = "last" in start ? expiredMs : askedMs ? askedMs - 1 : Infinity;
    position.startMs = Math.max(0, Math.min(skippedMs, earlyMs));
  }

  async #subscribed(subscribed: Subscribed, gateway: Gateway): Promise<void> {
    const { nowMs, expiredMs, horizonMs, forgottenMs } = subscribed;
    const { position, start } = this;
    this.#clockMs = nowMs && nowMs - performance.now();
    [this.completeMs, this.#expiredMs, this.#dropsLanes] = [0, Math.min(expiredMs, Date.now()), false];
    this.#waiting.clear();
    if (start ? !("after" in start && start.after === 0) : position.since && subscribed.since)
      await this.#begin(subscribed);
    if (start && nowMs) {
      position.passedMs = expiredMs;
      position.completeMs = this.#startsAtLatest ? nowMs : Math.max(forgottenMs, expiredMs, 1);
    }
    this.#awaitsOldest = !!start && !this.relays.patterns;
    this.start = undefined;
    this.horizonMs = horizonMs;
    position.beganMs = nowMs;
    this.relays.opened = true;
    this.onSubscribed();
    if (this.#outage) await this.inbox.put({ type: "reconnected", relay: gateway.http.url });
    this.#outage = false;
    // A position of an earlier release does not say when it was last up to date.
    const sinceMs = position.completeMs || position.newestMs;
    if (forgottenMs <= sinceMs) return;
    if (sinceMs) await this.inbox.put({ type: "missed", sinceMs });
    await this.inbox.put({ type: "progress", completeMs: forgottenMs, horizonMs: 0 });
  }

  #omitRefusedMember(error: unknown): boolean {
    const named = error instanceof RefusedError && error.problem["where"];
    const where = named === "subscribe.more" ? "subscribe.progress" : named;
    // Once it has begun, the positions stand for the start.
    const optional = this.start ? OPTIONAL_MEMBERS : [...OPTIONAL_MEMBERS, "since"];
    const member = optional.find((name) => where === `subscribe.${name}` && !this.#omitted.has(name));
    if (member) this.#omitted.add(member);
    else this.#omitted.clear(); // the next relay may be newer
    return !!member;
  }

  async #failed(gateway: Gateway, error: unknown): Promise<void> {
    if (this.relays.opened && isRelayError(error)) {
      if (error instanceof RemoteError) await this.inbox.put({ type: "rejected", relay: gateway.http.url, error });
      else if (!this.#outage) await this.inbox.put({ type: "disconnected", error });
      this.#outage = true;
    }
    const where = error instanceof RefusedError && String(error.problem["where"]);
    const older = where && /^subscribe\.(last|since)$/.test(where);
    await this.relays.failed(older ? olderRelay(gateway.http.url, error, "such a start") : error);
  }
}
