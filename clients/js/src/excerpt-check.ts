/** An excerpt says that some records were erased. That may be one relay's lie, so the other relays are asked. */

import type { Excerpt } from "./blob/leaves.js";
import type { Gap } from "./events.js";
import { type Failover, orNothing } from "./failover.js";
import type { Gateway } from "./gateway.js";
import { cursorAbove, cursorOf } from "./message.js";
import { hasDeleted } from "./proof.js";
import { allOf, type MessageRecord } from "./records.js";

/** Returns the excerpt of a message; undefined if it has its whole payload, or none. */
export function excerptOf({ payload }: MessageRecord): Excerpt | undefined {
  return payload instanceof Uint8Array ? undefined : payload;
}

/** Returns the event for the records that a message's excerpt leaves out, if there are any. */
export function erasedOf(record: MessageRecord): Gap | undefined {
  const { namespaceId: lane, seq } = record.header;
  const records = excerptOf(record)?.flatMap((row, index) => (row ? [] : index));
  const gap = { type: "gap", lane, first: seq, last: seq, reason: "evicted", topic: record.topic.name } as const;
  return records?.length ? { ...gap, erased: true, records } : undefined;
}

/**
 * Returns a partly erased pack with every record that any relay shows, and whether that is confirmed: two relays have
 * given it, or all others have deleted it.
 */
export async function withAllRecords(relays: Failover, record: MessageRecord): Promise<[MessageRecord, boolean]> {
  const { namespaceId: lane, seq, contentId } = record.header;
  const ask = async (gateway: Gateway): Promise<MessageRecord["payload"] | boolean> => {
    const { boundNetwork } = await relays.knownLimits(gateway);
    // A page of a lane leaves out a displaced message.
    const page = record.contested
      ? gateway.history(1, cursorAbove(cursorOf(record.header)), boundNetwork, record.topic.namespace)
      : gateway.page(lane, [seq, seq], "", boundNetwork);
    const found = await allOf((await page).records);
    const own = found.find(({ header }) => header.contentId === contentId);
    return own ? (own.payload ?? gateway.payload(own.header)) : hasDeleted(await gateway.head(lane), seq);
  };
  let rows = excerptOf(record);
  if (!rows || relays.all.length < 2) return [record, true];
  // The relay that has given it is asked too, since a message does not say which that is.
  const answers = await Promise.all(relays.all.map(async (x) => !x.http.state.silent && orNothing(ask(x))));
  const given = answers.filter((each) => typeof each === "object");
  for (const payload of given) {
    if (payload instanceof Uint8Array) return [{ ...record, payload }, true];
    rows = rows.map((row, index) => row ?? payload[index]);
  }
  return [{ ...record, payload: rows }, given.length > 1 || answers.every(Boolean)];
}
