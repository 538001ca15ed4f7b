/** The JSON frames of a subscription. */

import { array, hex, integer, type JsonObject, object, string } from "./json.js";
import type { SubscriberEvent } from "./events.js";
import type { Failover } from "./failover.js";
import type { Input, Subscribed } from "./reader/actions.js";
import { type LaneTable, resumeAfter, UNREAD } from "./reader/lanes.js";
import type { Reader } from "./reader/machine.js";
import type { MessageRecord } from "./records.js";
import { parsing, refusal } from "./responses.js";
import type { StartMembers } from "./start.js";

/** The most positions and ids that one frame may have. */
export const NAMED_MAX = 4096;

/** Continues `Subscribed`. */
export interface MoreStarts extends Pick<Subscribed, "lanes" | "more"> {
  readonly type: "positions";
}

/** In a subscription by pattern, the messages that follow are of this topic. */
export interface Named {
  readonly type: "topic";
  readonly name: unknown;
}

/** A partly erased pack, as a binary frame would have it. For a reader that knows no excerpts, it is in a gap. */
export interface Rest {
  readonly type: "rest";
  readonly name: unknown;
  readonly data: Uint8Array;
}

export type StreamEvent = Exclude<Input, MessageRecord> | MoreStarts | Named | Rest;

function positionsOf(table: LaneTable, lanes: readonly string[]): JsonObject {
  const marks = lanes.map((name) => [name, resumeAfter(table.lanes.get(name) ?? UNREAD)] as const);
  const dated = marks.filter(([, { timestamp }]) => timestamp);
  return {
    positions: Object.fromEntries(marks.map(([name, { seq }]) => [name, seq])),
    timestamps: Object.fromEntries(dated.map(([name, { timestamp }]) => [name, timestamp])),
  };
}

/** Returns a request, and the frames with the positions for which it has no room. */
export function subscribeFrames(
  { namespace, patterns }: Failover,
  { table, since }: Reader,
  start: StartMembers | undefined,
): [JsonObject, JsonObject[]] {
  const lanes = [...table.lanes.keys()];
  // A position for the topic itself shows the relay that this resumes a subscription.
  if (since) lanes.push(namespace);
  // Every lane is named, so one without a position is new or was dropped.
  const rest: JsonObject[] = [];
  while (lanes.length > NAMED_MAX) {
    const part = positionsOf(table, lanes.splice(-NAMED_MAX));
    rest.unshift({ type: "positions", ...part, more: rest.length > 0 });
  }
  const request = {
    ...(patterns ? { patterns: patterns.texts } : { namespaces: [namespace] }),
    ...(rest.length > 0 && { more: true }),
    progress: true,
    after: 0,
    ...(since ? { since } : start),
    ...positionsOf(table, lanes.slice(-NAMED_MAX)),
    format: "binary",
    blobs: "later",
    displaced: true,
    handled: table.memory.contested.last(NAMED_MAX),
  };
  return [request, rest];
}

/** Returns undefined for a frame that needs no action, or that only a newer relay sends. */
export function parseFrame(url: string, text: string): StreamEvent | undefined {
  return parsing(url, () => eventOf(url, object(JSON.parse(text))));
}

function startsOf(frame: JsonObject): Pick<Subscribed, "lanes" | "more"> {
  const timestamps = object(frame["timestamps"] ?? {});
  const lanes = Object.entries(object(frame["positions"])).map(
    ([name, seq]) => [hex(name, 20), { seq: integer(seq), timestamp: integer(timestamps[name] ?? 0) }] as const,
  );
  return { lanes, more: frame["more"] === true };
}

function eventOf(url: string, frame: JsonObject): StreamEvent | undefined {
  const { type } = frame;
  const lane = (): string => hex(frame["namespaceId"], 20);
  const number = (name: string): number => integer(frame[name]);
  const optional = (name: string): number => integer(frame[name] ?? 0);
  switch (type) {
    case "subscribed": {
      const [nowMs, expiredMs, horizonMs] = [optional("nowMs"), optional("expiredMs"), optional("horizonMs")];
      const times = {
        nowMs,
        expiredMs,
        horizonMs,
        forgottenMs: integer(frame["ownForgottenMs"] ?? optional("forgottenMs")),
      };
      const losses = array(frame["losses"] ?? [])
        .map((each) => object(each))
        .map((x) => [missedOf(x), integer(x["atMs"])] as const);
      const skip = Object.entries(object(frame["skip"] ?? {})).map(([id, at]) => [hex(id, 32), integer(at)] as const);
      return { type, ...startsOf(frame), skip, since: optional("since"), ...times, losses };
    }
    case "positions":
      return { type, ...startsOf(frame) };
    case "progress":
      return { type, completeMs: number("completeMs"), horizonMs: optional("horizonMs") };
    case "topic":
      return { type, name: frame["topic"] };
    case "live":
      if (!array(frame["notCarried"] ?? []).length) return { type, ...startsOf({ positions: {}, ...frame }) };
      throw refusal(url, 404, {
        code: "gateway.absent",
        detail: "the relay does not carry this topic",
        hint: "check its spelling, or have the operator add a [[namespace]] for it",
      });
    case "gap": {
      if (frame["rest"]) {
        return { type: "rest", name: frame["topic"], data: Uint8Array.fromBase64(string(frame["rest"])) };
      }
      const topic = frame["topic"] ? string(frame["topic"]) : undefined;
      const gap = { type, lane: lane(), first: number("first"), last: number("last"), topic };
      if (frame["reason"] !== "expired") return { ...gap, reason: string(frame["reason"]) };
      const reason = frame["evicted"] === true ? "evicted" : "expired";
      const dates = { newestMs: optional("newestMs"), firstMs: optional("firstMs") };
      return { ...gap, reason, ...dates, ...(frame["erased"] === true && { erased: true }) };
    }
    case "waiting":
      return { type, lane: lane(), first: number("first"), last: number("last") };
    case "beyond":
      return { type, lane: lane(), held: number("held"), position: number("position"), anew: frame["anew"] === true };
    case "displaced":
      return { type, lane: lane(), seq: number("seq"), contentId: hex(frame["contentId"], 32) };
    case "missed":
      return missedOf(frame);
    case "dropped":
      return { type, lanes: number("lanes"), late: number("late"), blobs: optional("blobs") };
    case "error": {
      const problem = object(frame["problem"]);
      throw refusal(url, integer(problem["status"]), problem);
    }
    default:
      return undefined;
  }
}

function missedOf({ sinceMs, source, lossId }: JsonObject): SubscriberEvent & { type: "missed" } {
  const event = { type: "missed", sinceMs: integer(sinceMs), source: string(source) } as const;
  return lossId ? { ...event, lossId: hex(lossId, 8) } : event;
}
