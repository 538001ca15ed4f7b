/** Asks one relay for ranges of a lane, for a stream, a saved gap or a page of history. */

import type { Failover } from "./failover.js";
import type { Gateway } from "./gateway.js";
import { isUnverifiable } from "./header.js";
import { covers, intersect, minus } from "./ranges.js";
import type { Fetch } from "./reader/actions.js";
import { type Answer, answerOfHead } from "./reader/verdicts.js";
import { allOf, type MessageRecord } from "./records.js";
import type { RelayHeads } from "./relay-heads.js";

/** Pages in a row without a wanted message; an honest relay has a few while it skips expired rows. */
const STALE_PAGES_MAX = 16;

/** Returns the lowest messages that a relay has of some ranges, or the highest; throws what a call throws. */
export async function fetchRanges(
  relays: Failover,
  heads: RelayHeads,
  gateway: Gateway,
  { lane, ranges, limit, sinceMs = 0, storedOnly }: Omit<Fetch, "type" | "relay">,
  descending = false,
): Promise<Answer> {
  const { boundNetwork, hasArchive } = await relays.knownLimits(gateway);
  const head = await heads.head(gateway, lane);
  let answer: Answer = head ? answerOfHead(head) : { windowMs: 0, heldTo: 0 };
  const { earliestSeq = 0, latestSeq = 0, floorSeq = 0 } = head ?? {};
  let spans = ranges;
  if (storedOnly || !hasArchive) spans = intersect(ranges, earliestSeq, earliestSeq && latestSeq);
  // A queue's page may have a hole after each message.
  if (descending) spans = spans.slice(0, 1).map(([first]) => [first, spans.at(-1)?.[1] ?? first]);
  else if (head && spans.length > 1)
    spans = minus(spans, intersect(await gateway.holes(head), floorSeq + 1, latestSeq));
  for (const span of spans) {
    const isAsked = ({ header: { namespaceId, seq, timestamp } }: MessageRecord): boolean =>
      namespaceId === lane && covers([span], seq) && covers(ranges, seq) && timestamp >= sinceMs;
    for (let count = 0, cursor = ""; !count || cursor; count++) {
      if (count === STALE_PAGES_MAX) return {};
      const page = await gateway.page(lane, span, cursor, boundNetwork, { limit, sinceMs, descending });
      const own = (await allOf(page.records)).filter(isAsked);
      // A page of history lists a message without its payload; a stream waits for it.
      const messages = own.filter(({ header, payload }) => descending || !!payload || isUnverifiable(header));
      if (page.unanswered || messages.length < own.length) answer = {};
      messages.sort((x, y) => (descending ? -1 : 1) * (x.header.seq - y.header.seq));
      if (messages.length) return { ...answer, messages, hasMore: !!page.cursor || span !== spans.at(-1) };
      cursor = page.cursor;
    }
  }
  return answer;
}
