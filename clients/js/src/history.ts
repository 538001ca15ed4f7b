/** Pages of a topic's newest messages. A cursor is valid at every relay, so each request may go to another. */

import { envelopeBytes } from "./blob/envelope.js";
import { type Content, contentsOf, recordCount } from "./blob/read.js";
import type { Connection } from "./connection.js";
import { Decryption, type ReaderKey, refusalOf } from "./encryption/reading.js";
import { ArgumentError, isRelayError, logWarning, RefusedError, RemoteError } from "./errors.js";
import { type Gap, logEvent, type Refused } from "./events.js";
import { erasedOf, withAllRecords } from "./excerpt-check.js";
import { Failover, orNothing } from "./failover.js";
import type { Gateway } from "./gateway.js";
import { type Header, isUnverifiable } from "./header.js";
import { HoleSearch } from "./history-holes.js";
import { cursorAbove, cursorOf, Message, recordCursor } from "./message.js";
import { ABSENT_RELAY, OwnerCheck, type Owners } from "./owners/check.js";
import { allOf, type MessageRecord } from "./records.js";
import { Senders } from "./senders.js";
import { requireCount } from "./start.js";
import { opening } from "./wait.js";

const CURSOR = /^[0-9a-f]{136}$/;
/** Only clients know the cursor of a record: that of its pack, and its index. */
const BEFORE = /^([0-9a-f]{136})([0-9a-f]{4})?$/;
/** A relay's page is empty while it passes over expired messages; after so many, the call ends. */
const EMPTY_PAGES_MAX = 8;
/** Verifying more at once would freeze a page. */
const AT_ONCE = 100;
/** With `senders` or `key`, a call ends once it has passed over so many other records. */
const PASSED_MAX = 10_000;
const HAS_HOLES = "no relay has some messages between two of one sender";
const UNCONFIRMED = "one relay has no messages here, and no other has answered";
const ERASURE_UNCONFIRMED = "one relay calls some records erased, and no other confirms that";

/** What one relay has answered. */
type Part = [records: MessageRecord[], cursor: string | undefined, impaired: string];

export interface HistoryOptions {
  /** How many records: 50, and 10,000 at most. */
  limit?: number;
  /** Only older messages: the `cursor` of a page or of a message. */
  before?: string | undefined;
  signal?: AbortSignal;
  /** Only the messages of these addresses or public key fields. */
  senders?: readonly string[];
  /** Only the records with this record key. */
  key?: string;
}

export interface HistoryPage {
  /** The oldest first, by timestamp, lane, sequence, content id and index. */
  readonly messages: Message[];
  /** The `before` of the next older page; undefined if there is nothing older. */
  readonly cursor: string | undefined;
  /** What is left out because no relay has its payload yet, or it cannot be verified. */
  readonly unavailable: Header[];
  /**
   * Why messages may be missing: a gap is `missing`, the relay is impaired and no other could do better, the page is
   * empty and no other relay answers, or a relay that has not answered may overturn one of `refused`.
   */
  readonly incomplete?: string;
  /**
   * What no relay has between two messages of one lane: `missing`, or `expired` or `evicted` if all have deleted it. With
   * `displaced`, sequences were signed twice and the relay has not kept all their messages.
   */
  readonly gaps: Gap[];
  /** What is left out because the topic's owner does not admit its sender, or because it does not decrypt; only with `owners`. */
  readonly refused?: Refused[];
  /** The headers whose sequence was signed twice, if any. The other message is in the history too, perhaps on another page. */
  readonly contested?: Header[];
}

export async function readHistory(
  relay: Connection,
  topic: string,
  options: HistoryOptions,
  owners: Owners | undefined,
  readerKey: ReaderKey,
): Promise<HistoryPage> {
  const { limit = 50, before = "g", key } = options;
  if (key !== undefined) envelopeBytes({ key });
  requireCount("limit", limit);
  let cursor = options.before === undefined ? undefined : relayCursor(before);
  const askedFor = ({ header, payload }: MessageRecord): Content[] =>
    contentsOf(payload ?? [])
      .filter(({ index }) => index === undefined || recordCursor(header, index) < before)
      .filter((content) => key === undefined || content.options?.key === key);
  const stop = new AbortController();
  const relays = new Failover(relay, topic, stop.signal, "history");
  const check = owners && new OwnerCheck(relay, relays, owners);
  const senders = new Senders(options.senders, check);
  const decryption = new Decryption(relay, relays, check, readerKey);
  const refusals = new Map<string, Refused>();
  const wanted = async (records: MessageRecord[]): Promise<MessageRecord[]> => {
    const [found, arrivedAt] = [[] as MessageRecord[], performance.now()];
    for (const record of records) {
      await senders.owners?.settle(record, arrivedAt, false);
      const refused = senders.refusal(record);
      if (refused) refusals.set(cursorOf(record.header), refused);
      else if (senders.accepts(record)) found.push(record);
    }
    return found;
  };
  const messages: Message[] = [];
  const unavailable: Header[] = [];
  const contested: Header[] = [];
  const dropped = new Map<string, Gap>();
  const gaps: Gap[] = [];
  let impairment = "";
  const ask = async (gateway: Gateway, count: number): Promise<Part> => {
    const { boundNetwork } = await relays.knownLimits(gateway);
    const page = await gateway.history(count, cursor, boundNetwork);
    for (const gap of page.dropped) dropped.set(gap.lane, { ...gap, topic });
    return [...checked(await allOf(page.records), page.cursor, count, cursor), page.impaired];
  };
  const read = (count: number): Promise<Part> =>
    relays.retrying(async () => {
      await relays.knownLimits(relays.current);
      relays.move(await relays.better());
      return ask(relays.current, count);
    });
  await opening(stop, options.signal, async () => {
    let page: MessageRecord[] = [];
    for (let total = 0, empty = 0, passed = 0; total < limit && empty < EMPTY_PAGES_MAX && passed < PASSED_MAX;) {
      const count = Math.min(passed ? AT_ONCE : limit - total, AT_ONCE);
      let [records, next, impaired] = await read(count);
      if (impaired && relays.move(await relays.better("history", impaired)))
        [records, next, impaired] = await read(count);
      // An empty page has no sequences to check, so it takes more than one relay's word.
      let isConfirmed = records.length > 0 || relays.all.length === 1;
      for (const other of relays.others(relays.current)) {
        if (records.length) break;
        const part = await ask(other, count).catch(emptyIfNotCarried);
        if (part) isConfirmed = true;
        if (part?.[0].length) [records, next, impaired] = part;
      }
      impairment ||= impaired || (isConfirmed ? "" : UNCONFIRMED);
      const accepted = await wanted(records);
      page.unshift(...accepted);
      for (const record of records) {
        const isAccepted = accepted.includes(record);
        const taken = !isAccepted ? 0 : record.payload ? askedFor(record).length : 1;
        total += taken;
        if (!isAccepted || key !== undefined) passed += (recordCount(record.payload ?? []) || 1) - taken;
      }
      if (!records.length) empty++;
      if (!(cursor = next)) break;
    }
    const holes = new HoleSearch(relays, limit);
    const inPage = (await holes.fill(page)).filter((record) => {
      const place = cursorOf(record.header);
      return place >= (cursor ?? "") && place < before;
    });
    const found = await wanted(inPage);
    if (found.length) page = [...page, ...found].sort((x, y) => (cursorOf(x.header) < cursorOf(y.header) ? -1 : 1));
    const kept: MessageRecord[] = [];
    let trimmedAt: string | undefined;
    // From the newest, since the page has room only for those.
    for (let record; messages.length + unavailable.length < limit && (record = page.pop());) {
      const [whole, isConfirmed] = await withAllRecords(relays, record);
      const { header } = record;
      const payload = whole.payload ?? (await payloadOf(relays, header));
      const all = askedFor({ ...record, payload });
      const fitting = all.slice(messages.length + unavailable.length - limit);
      trimmedAt = page.length || fitting.length < all.length ? recordCursor(header, fitting[0]?.index) : undefined;
      const erased = erasedOf(whole);
      if (erased) gaps.unshift(isConfirmed ? erased : { ...erased, reason: "unanswered", erased: false });
      if (erased && !isConfirmed) impairment ||= ERASURE_UNCONFIRMED;
      kept.unshift(record);
      for (const content of await decryption.open(record, fitting.reverse())) {
        const message = new Message(header, content, false, topic);
        if (content.failure) refusals.set(message.cursor, refusalOf(message, content.failure));
        else messages.push(message);
      }
      if (!payload) unavailable.unshift(header);
      if (record.contested) contested.unshift(header);
    }
    messages.reverse();
    cursor = trimmedAt ?? cursor;
    gaps.push(...holes.gaps(kept, topic));
    gaps.push(...[...dropped.values()].filter(({ lane }) => kept.some(({ header }) => header.namespaceId === lane)));
  });
  if (impairment) cursor ??= messages[0]?.cursor; // older ones may yet come
  const doubt = [...refusals.values()].some(({ reason }) => reason.endsWith(ABSENT_RELAY)) ? ABSENT_RELAY : "";
  const incomplete = impairment || (gaps.some(({ reason }) => reason === "missing") ? HAS_HOLES : doubt);
  const { url, state } = relays.current.http;
  if (incomplete && state.probe.needsWarning(incomplete)) {
    logWarning(new Error(`${url}: history may lack messages: ${incomplete}`));
  }
  // The page before the cursor reports the others.
  const refused = [...refusals.keys()].sort().flatMap((at) => (at >= (cursor ?? "") && refusals.get(at)) || []);
  for (const each of refused) logEvent(each);
  return {
    messages,
    cursor,
    unavailable,
    ...(incomplete && { incomplete }),
    gaps,
    ...(owners && { refused }),
    ...(contested.length > 0 && { contested }),
  };
}

/** Returns what to ask a relay for. Its page holds what is below the cursor, so a pack is in that of the next one. */
function relayCursor(before: string): string {
  const [, signed, index = "0"] = BEFORE.exec(before) ?? [];
  if (!signed) throw new ArgumentError("before must be a cursor");
  return parseInt(index, 16) ? cursorAbove(signed) : signed;
}

/** A relay without the topic or without history has answered; any other failure is no answer. */
function emptyIfNotCarried(error: unknown): Part | undefined {
  if (!isRelayError(error)) throw error;
  return error instanceof RefusedError && error.status === 404 && error.problem["code"]
    ? [[], undefined, ""]
    : undefined;
}

/** Returns records and cursor of a page that is in order and leads further back. */
function checked(
  found: MessageRecord[],
  cursor: string,
  limit: number,
  before = "g",
): [MessageRecord[], string | undefined] {
  const cursors = [...found.map(({ header }) => cursorOf(header)), before];
  const ordered = cursors.every((each, index) => each > (cursors[index - 1] ?? "") && each >= cursor);
  if (!ordered || found.length > limit || (cursor && !(CURSOR.test(cursor) && cursor < before))) {
    throw new RemoteError("the relay sent a page that is out of order");
  }
  return [found, cursor || undefined];
}

/** A large payload reaches a relay after its header. */
async function payloadOf(relays: Failover, header: Header): Promise<Uint8Array | undefined> {
  for (const gateway of isUnverifiable(header) ? [] : [relays.current, ...relays.others(relays.current)]) {
    const payload = await orNothing(gateway.payload(header));
    if (payload) return payload;
  }
  return undefined;
}
