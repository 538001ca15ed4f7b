/**
 * Converts the values of a store to today's form as they are read.
 *
 * All say `format: 1`, but members were added over time. No other module needs to know which may be absent.
 */

import { array, type JsonObject, object } from "./json.js";
import { KEEP_MS_UNKNOWN } from "./store.js";

const NO_TIMES = { since: 0, completeMs: 0, horizonMs: 0, passedMs: 0, startMs: 0, scope: 0 };

/** Parses a value; throws if it is damaged, or of a later format. */
export function storedValue(text: string): JsonObject {
  const saved = object(JSON.parse(text));
  if (saved["format"] !== 1) throw new TypeError("unknown format");
  return saved;
}

/** Returns the state of a publisher's lane. */
export function storedLane(text: string): JsonObject {
  return { signedAheadMs: 0, keepMs: KEEP_MS_UNKNOWN, failed: [], taken: [], ...storedValue(text) };
}

/** Returns a snapshot of a position, or a segment of its log. */
export function storedPosition(text: string): JsonObject {
  const saved = storedValue(text);
  return { ...positionOfTimes(saved), lanes: array(saved["lanes"]) };
}

/** Returns a segment and the changes that were appended to it, up to the first that a crash has torn. */
export function storedSegment(text: string): JsonObject[] {
  const parts = [];
  try {
    for (const line of text.split("\n")) parts.push(storedPosition(line));
  } catch (error) {
    if (!parts.length) throw error;
  }
  return parts;
}

/** Returns a position that has only these times. It has forgotten every lane at the horizon. */
export function positionOfTimes(times: JsonObject): JsonObject {
  return {
    ...NO_TIMES,
    lanes: [],
    openPacks: [],
    handled: "",
    contested: "",
    retired: [times["horizonMs"] ?? 0],
    ...times,
  };
}
