/** What a subscriber reports besides messages. */

import { type DecryptionError, oneLine, type RemoteError } from "./errors.js";

/** These sequences do not come in order. The subscriber keeps asking for those of the first three reasons. */
export interface Gap {
  readonly type: "gap";
  readonly lane: string;
  readonly first: number;
  readonly last: number;
  /**
   * `missing`, `coming`, `unanswered`, `expired`, `evicted` if deleted before their time, `unverifiable` for a KZG
   * commitment, or `displaced` if messages that lost these sequences to others were not kept.
   */
  readonly reason: string;
  /** The name of its topic. In a subscription by pattern, the relay may not know it. */
  readonly topic?: string | undefined;
  /** No deleted message of the lane is dated later, if the relay has said so. */
  readonly newestMs?: number;
  /** The timestamp of the deleted message at `first`, if the relay has said so. */
  readonly firstMs?: number;
  /** Beside the reason `evicted`: an operator has erased them. */
  readonly erased?: boolean;
  /** The indexes of the records that it is about, if the pack's other records are delivered. */
  readonly records?: readonly number[];
}

/** Returns whether the relay has deleted the messages of a gap. */
export function isDeleted({ reason }: Gap): boolean {
  return reason === "expired" || reason === "evicted";
}

/** `relay` has not delivered these messages in time. `witness` had them, and the subscriber continues there. */
export interface Withheld {
  readonly type: "withheld";
  readonly relay: string;
  readonly witness: string;
  readonly lane: string;
  readonly first: number;
  readonly last: number;
  readonly topic: string;
}

/** A message that is not delivered, because its topic's owner does not admit the sender, or because it does not decrypt. */
export interface Refused {
  readonly type: "refused";
  readonly topic: string;
  readonly lane: string;
  readonly seq: number;
  readonly contentId: string;
  /** The sender's address. */
  readonly sender: string;
  readonly reason: string;
  /** Set for a record that does not decrypt; its `reason` is `damaged` or `earlier`. */
  readonly error?: DecryptionError;
}

export type SubscriberEvent =
  | Gap
  | Refused
  | Withheld
  /** All stored messages have been delivered. It comes again after a reconnect. */
  | { readonly type: "live" }
  /** Messages since this time may have gone without a known gap: in a long absence, or at the member `source`. */
  | { readonly type: "missed"; readonly sinceMs: number; readonly source?: string; readonly lossId?: string }
  /** An outage has begun; the subscriber keeps trying. */
  | { readonly type: "disconnected"; readonly error: Error }
  | { readonly type: "reconnected"; readonly relay: string }
  /** A relay sent something forged or malformed, which was not delivered. */
  | { readonly type: "rejected"; readonly relay: string; readonly error: RemoteError }
  /** The store has begun to fail. Messages keep coming, and a restart may repeat them. */
  | { readonly type: "unsaved"; readonly error: Error }
  /** The relay has the lane only up to `held`. With `anew`, later sequences were signed again and follow. */
  | {
      readonly type: "beyond";
      readonly lane: string;
      readonly held: number;
      readonly position: number;
      readonly anew: boolean;
    }
  /** The relay lacks messages that its peers report. */
  | { readonly type: "waiting"; readonly lane: string; readonly first: number; readonly last: number }
  /** The sender signed this sequence twice, and the message with this content id lost. */
  | { readonly type: "displaced"; readonly lane: string; readonly seq: number; readonly contentId: string }
  /** Counts of what the relay left out because of its limits. */
  | { readonly type: "dropped"; readonly lanes: number; readonly late: number; readonly blobs: number };

const LOG_PERIOD_MS = 60_000;
const GAP_LINES_MAX = 10;
/** The topics and reasons of the gaps that were logged in this period. */
const logged = new Set<string>();
const unlogged = { gap: 0, refused: 0 };

function logUnlogged(): void {
  if (unlogged.gap) console.warn("luxrelay:", `${unlogged.gap} more gaps`);
  if (unlogged.refused) console.warn("luxrelay:", `${unlogged.refused} more refused messages`);
  unlogged.gap = unlogged.refused = 0;
}

/** A topic may have a gap for each of thousands of senders, and a pattern for each of as many topics. */
function isWorthALine({ type, topic = "", reason }: Gap | Refused): boolean {
  if (!logged.size) {
    const timer = setTimeout(() => {
      logged.clear();
      logUnlogged();
    }, LOG_PERIOD_MS);
    (timer as Partial<typeof timer>).unref?.(); // it must not keep Node running
  }
  const key = `${reason} ${topic}`;
  const worth = !logged.has(key) && logged.size < GAP_LINES_MAX;
  if (worth) logged.add(key);
  else unlogged[type]++;
  return worth;
}

/**
 * Warns of every event that may mean that messages do not arrive; the default of `onEvent`. Of gaps and refusals it logs one for
 * each topic and reason in a minute, ten in all, and then the count of the rest.
 */
export function logEvent(event: SubscriberEvent): void {
  if (event.type === "live") logUnlogged();
  if (event.type === "live" || event.type === "reconnected") return;
  if ((event.type === "gap" || event.type === "refused") && !isWorthALine(event)) return;
  console.warn("luxrelay:", "error" in event ? { ...event, error: oneLine(event.error) } : event);
}
