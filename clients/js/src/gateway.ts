/** The HTTP calls of one relay for one topic. */

import type { PackFormat } from "./blob/pack.js";
import { readyToRead } from "./blob/read.js";
import { fromHex, randomHex, toHex } from "./bytes.js";
import { Congestion } from "./congestion.js";
import { type ExceededBudget, RefusedError } from "./errors.js";
import type { Gap } from "./events.js";
import type { Header } from "./header.js";
import { requireWithinLimits } from "./firms.js";
import type { Http } from "./http.js";
import { array, hex, integer, jsonOf, type JsonObject, object, rangesOf, string } from "./json.js";
import { isName, NAME_BYTES_MAX, openPolicyHash, type Topic } from "./namespace.js";
import { keyringIn } from "./owners/custom-data.js";
import { probeRelay } from "./probe.js";
import { minus, type Range } from "./ranges.js";
import { checkPayload, firstOf, type MessageRecord, MESSAGES_TYPE, verifiedRecords } from "./records.js";
import { sharedSocket } from "./relay-socket.js";
import {
  defaultReplicas,
  replicaQuery,
  type ReplicaRequest,
  replicaRequest,
  type Replication,
  signersOf,
} from "./replicas.js";
import { type HttpAnswer, impairmentOf, parsing, refusal } from "./responses.js";
import { type Milliseconds, millisecondsOf, peerIdOf } from "./shared-address.js";
import { boundNetworkOf } from "./signing.js";
import { steadyMs } from "./wait.js";

/** How long a relay waits for its peers before it answers with the copies that it has. */
const REPLICAS_MS_MAX = 2000;
/** Likewise after a sign of overload, when a request that is repeated only adds to the load. */
const LONG_REPLICAS_MS_MAX = 15_000;
/** Limits of one socket, which a POST does not meet. */
const SOCKET_LIMITS: unknown[] = ["gateway.socket_requests_max", "gateway.body_bytes_max"];
/** Announces that this client reads packs of format 2; a relay refuses them to any other. */
const READS_PACKS = "packs=2";
/** Relays accept three times as much, so clocks that are closer than this agree. */
export const CLOCK_ERROR_MS_MAX = 10_000;
/** Both sides truncate their clocks to milliseconds, so a smaller difference proves nothing. */
const RESOLUTION_MS = 2;

export interface Limits {
  readonly network: string;
  /** Tells apart networks of one name; empty if the relay reports none. */
  readonly networkId: string;
  /** The network's name if it uses bound signatures; otherwise empty. */
  readonly boundNetwork: string;
  readonly publishItemsMax: number;
  readonly bodyBytesMax: number;
  readonly hasArchive: boolean;
  /** How many lanes a subscriber may name. */
  readonly positionsMax: number;
  /** How many relays must have a message unless the application has chosen. */
  readonly defaultReplicas: number;
  /** See `Outbox.milliseconds`. */
  readonly milliseconds: Milliseconds;
  /** How many records a pack may have under the caller's own rate, and under that of a topic whose policy sets none. */
  readonly packRecordsMax: { readonly sender: number; readonly namespace: number };
}

/** What a publisher needs of a topic's policies. */
export interface TopicPolicy {
  readonly hash: string;
  /** The mode of one that declares the topic encrypted; empty if none does. */
  readonly encryption: string;
  /** The keyring of the one in force, by the relay's word. */
  readonly keyring?: Uint8Array | undefined;
  /** Whether senders may pack unasked, within the bursts of their rates. */
  readonly packs: boolean;
  /** Why they may not, or only in the first format. */
  readonly packObstacle?: string;
  /** How many records a pack may have under the policy's rate, if it sets one. */
  readonly packRecordsMax?: number | undefined;
  /** The newest that the topic's readers are known to have. */
  readonly packFormat: PackFormat;
  readonly compress: boolean;
}

/** Until a relay has answered. */
export const NO_POLICY: TopicPolicy = { hash: "", encryption: "", packs: false, packFormat: 1, compress: false };

/** A policy with these two rates sets none. */
const ANY_MESSAGES_PER_S = 2 ** 32 - 1;
const ANY_BYTES_PER_S = Number.MAX_SAFE_INTEGER;
const OBSTACLE_CHARS_MAX = 300;

/** A pack stays within the burst, and takes at most a second to earn. A value that is missing or 0 limits nothing. */
function packRecordsMax(...rateAndBurst: unknown[]): number {
  return Math.min(...rateAndBurst.map(Number).filter((each) => each >= 1));
}

function keyringOf(policy: unknown): Uint8Array | undefined {
  const { encryptionMode, customData = "" } = object(policy ?? {});
  return encryptionMode === "e2ee_dm" ? keyringIn(fromHex(string(customData))) : undefined;
}

function policyRecordsMax(policy: unknown): number | undefined {
  const rate = object(object(policy ?? {})["rateLimit"] ?? {});
  const perS = Number(rate["messagesPerSecond"] ?? ANY_MESSAGES_PER_S);
  if (perS < ANY_MESSAGES_PER_S) return packRecordsMax(perS, rate["burstMessages"]);
  return Number(rate["bytesPerSecond"]) < ANY_BYTES_PER_S ? Infinity : undefined;
}

export interface LaneEnd {
  readonly lane: string;
  readonly latestSeq: number;
  readonly latestTimestamp: number;
  /** The namespace of its topic, if a witness has pushed it. */
  readonly parent?: string;
}

export interface Head extends LaneEnd {
  /** 0 if it stores no message of the lane. */
  readonly earliestSeq: number;
  readonly contiguousSeq: number;
  /** Everything up to here has expired. */
  readonly floorSeq: number;
  /** None of those is dated later; 0 if the relay does not say. */
  readonly floorMs: number;
  /** The sequences that an operator has erased whole. */
  readonly erased: readonly Range[];
  /** How many messages are stored; 0 if the relay does not say. */
  readonly messages: number;
  /** Older messages have expired; 0 if the relay does not say. */
  readonly windowStartMs: number;
  /** False while the relay may still be refilling its store. */
  readonly ready: boolean;
  /** Of the relay that has it; empty in a list. */
  readonly peerId: string;
}

/** A relay's answer to one published message. */
export interface Verdict {
  readonly stored: boolean;
  /** The trusted relays whose storage receipts are valid, if replicas were asked for. */
  readonly storedBy: readonly string[];
  /** Those receipts, as a proof file has them. */
  readonly storage?: JsonObject;
  /** False for a message that the relay had already. */
  readonly accepted: boolean;
  readonly code: number;
  readonly reason: string;
  /** 0 if waiting does not help. */
  readonly retryAfterMs: number;
  readonly budget?: ExceededBudget;
}

export interface Page {
  readonly records: AsyncIterable<MessageRecord>;
  /** Empty on the last page. */
  readonly cursor: string;
  /** An archive may have more, but did not answer. */
  readonly unanswered: boolean;
  /** Of a page of history: why the relay may lack messages; otherwise empty. */
  readonly impaired: string;
  /** Of a page of history: a sequence in its range was signed twice. */
  readonly contested: boolean;
  /** Of a page of history: where the relay has not kept all messages of such sequences. */
  readonly dropped: Gap[];
}

interface PageOptions {
  readonly limit?: number | undefined;
  readonly sinceMs?: number;
  readonly descending?: boolean;
}

export function endOf(value: JsonObject): LaneEnd {
  return {
    lane: hex(value["namespaceId"], 20),
    latestSeq: integer(value["latestSeq"]),
    latestTimestamp: integer(value["latestTimestamp"]),
  };
}

function droppedOf({ namespaceId, first, last }: JsonObject): Gap {
  return { type: "gap", lane: hex(namespaceId, 20), first: integer(first), last: integer(last), reason: "displaced" };
}

function headOf(value: JsonObject): Head {
  return {
    ...endOf(value),
    earliestSeq: integer(value["earliestSeq"] ?? 0),
    contiguousSeq: integer(value["contiguousSeq"]),
    floorSeq: integer(value["floorSeq"] ?? 0),
    floorMs: integer(value["floorTimestamp"] ?? 0),
    erased: minus(rangesOf(value["erased"] ?? []), rangesOf(value["partlyErased"] ?? [])),
    messages: integer(value["messages"] ?? 0),
    windowStartMs: integer(value["windowStartMs"] ?? 0),
    ready: value["ready"] !== false,
    peerId: peerIdOf(value),
  };
}

/** Returns a page of heads, and the next cursor. */
export function headsOf(value: JsonObject): [Head[], string] {
  return [array(value["heads"]).map(object).map(headOf), string(value["nextCursor"])];
}

/** Returns changed lanes, the next cursor, and whether they are all. */
export function changesOf(value: JsonObject): [LaneEnd[], string, boolean] {
  return [array(value["lanes"]).map(object).map(endOf), string(value["nextCursor"]), value["complete"] === true];
}

function verdictOf(value: JsonObject, storedBy: string[]): Verdict {
  return {
    stored: value["stored"] === true,
    storedBy,
    accepted: value["verdict"] === "accept",
    code: integer(value["code"]),
    reason: string(value["reason"]),
    retryAfterMs: integer(value["retryAfterMs"] ?? 0),
    ...(value["budget"] !== undefined && { budget: budgetOf(object(value["budget"])) }),
  };
}

function budgetOf({ unit, limit, excess, freesInMs }: JsonObject): ExceededBudget {
  const waitMs = freesInMs === null ? undefined : integer(freesInMs);
  return { unit: string(unit), limit: integer(limit), excess: integer(excess), freesInMs: waitMs };
}

export class Gateway {
  /** What to add to the publisher's clock to get the relay's; 0 if they agree. */
  offsetMs = 0;
  /** The relay's time when its limits were last asked for with a clock; 0 if it does not say. */
  timeMs = 0;
  /** By this name the relay knows a request that the browser or a proxy has repeated by itself. */
  readonly #publisher = randomHex(16);
  #bodyBytesMax = 0;
  /** The bounds of the relay's clock, as its lead over `steadyMs`. */
  #leadMs: [number, number] = [-Infinity, Infinity];

  constructor(
    readonly http: Http,
    readonly namespace: string,
  ) {}

  get topic(): Topic {
    return { name: this.http.topic, namespace: this.namespace };
  }

  /** Returns what to add to a clock; 0 unless the relay's answers contradict it. */
  #offsetOf(clock: () => number, relayMs: number, askedAt: number): number {
    const now = steadyMs();
    const heard: [number, number] = [relayMs - now, relayMs - askedAt];
    // What both answers allow, so that a slow one does not spoil a quick one.
    const both: [number, number] = [Math.max(heard[0], this.#leadMs[0]), Math.min(heard[1], this.#leadMs[1])];
    const [least, most] = (this.#leadMs = both[0] <= both[1] ? both : heard);
    // A correction takes the earlier bound, since a slow answer must not date messages ahead. That brings a clock that
    // is ahead nearer only if it is off by more than the round trip.
    const own = clock() - now;
    const isAllowed = least - RESOLUTION_MS <= own && own <= most + (most - least) + RESOLUTION_MS;
    return isAllowed ? 0 : Math.round(least - own);
  }

  /** With a clock, it also learns how far that is from the relay's. */
  async limits(clock?: () => number): Promise<Limits> {
    const { answer, limits: value, askedSteadyMs } = await probeRelay(this.http, !!clock);
    await requireWithinLimits(this.http, this.subjects);
    const relayMs = Number(answer.headers.get("luxrelay-time"));
    if (clock) this.timeMs = this.offsetMs = 0;
    if (clock && relayMs > 0 && Number.isSafeInteger(relayMs)) {
      this.timeMs = relayMs;
      this.offsetMs = this.#offsetOf(clock, relayMs, askedSteadyMs);
    }
    return parsing(this.http.url, () => {
      const { topic, connection } = this.http;
      this.#bodyBytesMax = integer(value["bodyBytesMax"]);
      // A relay does not keep a longer name, and a proxy may refuse its header; only a token's prefix needs it.
      const useful = isName(topic, "topicPrefixes" in value ? Infinity : NAME_BYTES_MAX);
      this.http.namesTopic = useful && !connection.withholdTopics;
      const network = string(value["network"] ?? "");
      return {
        network,
        networkId: string(value["networkId"] ?? ""),
        boundNetwork: connection.boundNetwork ?? boundNetworkOf(value),
        publishItemsMax: Math.max(1, integer(value["publishItemsMax"])),
        bodyBytesMax: this.#bodyBytesMax,
        hasArchive: value["archive"] !== "",
        positionsMax: integer(value["positionsMax"]),
        defaultReplicas: defaultReplicas(value),
        milliseconds: millisecondsOf(value),
        packRecordsMax: {
          sender: packRecordsMax(value["senderMessagesPerS"], value["senderBurstMessages"]),
          namespace: packRecordsMax(value["namespaceMessagesPerS"], value["namespaceBurstMessages"]),
        },
      };
    });
  }

  /** The topic, or the patterns. */
  protected get subjects(): readonly string[] {
    return [this.http.topic];
  }

  async policy(): Promise<TopicPolicy> {
    const answer = await this.http.send(`/v1/namespaces/${this.namespace}/policy`);
    const value = jsonOf(answer);
    // An open relay starts to carry a topic at its first message; another relay will refuse that.
    if (answer.status === 404 && value["code"]) return { ...NO_POLICY, hash: openPolicyHash(this.namespace) };
    if (!value["policyHashes"]) throw this.http.refusal(answer);
    return parsing(this.http.url, () => {
      const modes = array(value["policies"] ?? []).map((each) => string(object(each)["encryptionMode"]));
      const encryption = modes.find((mode) => mode !== "plaintext") ?? "";
      return {
        hash: hex(array(value["policyHashes"])[0], 32),
        encryption: encryption.slice(0, 32),
        keyring: keyringOf(array(value["policies"] ?? [])[0]),
        packs: value["packs"] === true || value["packsWithinBurst"] === true,
        packObstacle: string(value["packObstacle"] ?? "").slice(0, OBSTACLE_CHARS_MAX),
        packRecordsMax: policyRecordsMax(array(value["policies"] ?? [])[0]),
        packFormat: integer(value["packFormat"] ?? 1) > 1 ? 2 : 1,
        compress: value["compress"] === true,
      };
    });
  }

  head(lane: string): Promise<Head> {
    return this.json(`/v1/namespaces/${lane}`, headOf);
  }

  /** Returns a page of the heads of the topic's lanes, and the next cursor. */
  heads(cursor: string): Promise<[Head[], string]> {
    const query = new URLSearchParams({ parent: this.namespace, limit: "1000", cursor });
    return this.json(`/v1/namespaces?${query.toString()}`, headsOf);
  }

  /** The queries that together select the lanes of `heads`. */
  get scopes(): string[] {
    return [`namespaces=${this.namespace}`];
  }

  /** Returns the lanes of a scope that have changed after a cursor, the next cursor, and whether they are all. */
  changes(scope: string, cursor = ""): Promise<[LaneEnd[], string, boolean]> {
    return this.json(`/v1/changes?${scope}&limit=1000&cursor=${encodeURIComponent(cursor)}`, changesOf);
  }

  /** Returns the sequences below a head that the relay lacks. */
  async holes(head: Head): Promise<Range[]> {
    if (head.contiguousSeq >= head.latestSeq) return [];
    const rangeOf = (gap: JsonObject): Range => [integer(gap["first"]), integer(gap["last"])];
    return this.json(`/v1/namespaces/${head.lane}/gaps`, (value) => array(value["gaps"]).map(object).map(rangeOf));
  }

  page(
    lane: string,
    [first, last]: Range,
    cursor: string,
    boundNetwork: string,
    more: PageOptions = {},
  ): Promise<Page> {
    const query = new URLSearchParams({ after_seq: `${first - 1}`, to_seq: `${last}`, limit: "256", cursor });
    if (more.limit) query.set("limit", `${more.limit}`);
    if (more.sinceMs) query.set("from_ms", `${more.sinceMs}`);
    if (more.descending) query.set("descending", "true");
    return this.#page(`/v1/namespaces/${lane}/messages?${query.toString()}`, boundNetwork);
  }

  /** Returns a lane's last message. */
  newest(lane: string, boundNetwork: string): Promise<Page> {
    return this.#page(`/v1/namespaces/${lane}/messages?descending=true&limit=1`, boundNetwork);
  }

  /** Returns the topic's newest messages, or those before a cursor, the oldest first. */
  async history(
    limit: number,
    before: string | undefined,
    boundNetwork: string,
    topic = this.namespace,
  ): Promise<Page> {
    const query = `namespace=${topic}&limit=${limit}${before ? `&before=${before}` : ""}`;
    const read = (): Promise<Page> => this.#wholePage(`/v1/history?${query}`, boundNetwork);
    const page = await read();
    if (!page.impaired) return page;
    return (await this.http.state.address.elsewhere(read, ({ impaired }) => impaired)) ?? page;
  }

  /** Returns a page of history, with its displaced messages if it says that it has some. */
  async #wholePage(path: string, boundNetwork: string): Promise<Page> {
    const page = await this.#page(path, boundNetwork);
    return page.contested ? this.#page(`${path}&displaced=true`, boundNetwork) : page;
  }

  /** Returns the topic that the messages of a page must be signed for. */
  protected topicOfPage?(body: Uint8Array): Promise<Topic>;

  async #page(path: string, boundNetwork: string): Promise<Page> {
    const answer = await this.http.get(path, { headers: { Accept: `${MESSAGES_TYPE};excerpts=1;${READS_PACKS}` } });
    const topic = (answer.body.length ? await this.topicOfPage?.(answer.body) : undefined) ?? this.topic;
    return parsing(this.http.url, () => {
      const about = object(JSON.parse(answer.headers.get("luxrelay-page") ?? ""));
      return {
        records: verifiedRecords(answer.body, topic, boundNetwork),
        cursor: about["hasMore"] ? string(about["nextCursor"]) : "",
        unanswered: about["unanswered"] === true,
        impaired: impairmentOf(about, "history"),
        contested: about["contested"] === true,
        dropped: array(about["dropped"] ?? [])
          .map(object)
          .map(droppedOf),
      };
    });
  }

  /** Returns the verified header that the relay has for a sequence. */
  async header(lane: string, seq: number, boundNetwork: string): Promise<Header | undefined> {
    const record = await firstOf((await this.page(lane, [seq, seq], "", boundNetwork)).records);
    return record?.header.namespaceId === lane && record.header.seq === seq ? record.header : undefined;
  }

  async payload(header: Header): Promise<Uint8Array> {
    const get = (): Promise<HttpAnswer> =>
      this.http.get(`/v1/blobs/${header.blobCommitment}`, { headers: { Accept: `*/*;${READS_PACKS}` } });
    const { body } = await get().catch(async (error: unknown) => {
      const lacks = error instanceof RefusedError && error.status === 404;
      const found = lacks && (await this.http.state.address.elsewhere(get, () => false));
      if (!found) throw error;
      return found;
    });
    checkPayload(header, body);
    await readyToRead(body);
    return body;
  }

  /**
   * Publishes the encoded messages with these content ids. A refused one has a verdict and is no error.
   * Without `replication` the relay signs nothing, and waits for as many copies as `replicas` or its default says.
   */
  async publish(
    body: Uint8Array,
    contentIds: readonly string[],
    replication?: Replication,
    replicas?: number,
  ): Promise<Verdict[]> {
    await requireWithinLimits(this.http, this.subjects, true);
    // A new nonce each time: a receipt from before a relay lost its disk must prove nothing.
    const nonce = crypto.getRandomValues(new Uint8Array(16));
    const { timeoutMs, publishMs, connection } = this.http;
    const congestion = Congestion.of(connection);
    // Where some requests go to a relay that is cut off, that is the cause, and a long wait would be in vain.
    const waitMs =
      congestion.hasSigns && !this.http.state.address.hasImpairedRelay
        ? Math.min(LONG_REPLICAS_MS_MAX, 1.5 * connection.timeoutMs, publishMs / 2)
        : Math.min(REPLICAS_MS_MAX, timeoutMs / 2);
    const unsigned = replicas ? { replicas } : undefined;
    const wanted = replication ? replicaRequest(replication, nonce, waitMs) : unsigned;
    const { uplink } = this.http.state;
    const [sentAt, togetherBytes] = [performance.now(), Math.max(body.length, uplink.takenBytes)];
    const carriedBefore = uplink.carriedBytes;
    const { receipts, storageReceipts, relays, code } =
      (await this.#submit(body, wanted)) ?? (await this.#post(body, wanted));
    const tookMs = performance.now() - sentAt;
    uplink.carriedBytes += body.length;
    if (code !== "gateway.replicas") {
      uplink.measured(Math.max(togetherBytes, uplink.carriedBytes - carriedBefore), tookMs);
      if (replication && tookMs > REPLICAS_MS_MAX / 2) congestion.noteSign();
    }
    return parsing(this.http.url, () => {
      if (array(receipts).length !== contentIds.length) throw new TypeError("expected one receipt for each message");
      const trusted = replication?.trustedRelays.length ? replication.trustedRelays : array(relays ?? []).map(string);
      const signers = replication ? signersOf(storageReceipts, nonce, contentIds, trusted) : [];
      const signed = array(replication ? storageReceipts : []).map(object);
      return array(receipts).map((receipt, index) => {
        const verdict = verdictOf(object(receipt), signers[index] ?? []);
        const own = verdict.storedBy.map((relay) => signed.find((each) => each["relay"] === relay));
        return own.length ? { ...verdict, storage: { nonce: toHex(nonce), contentIds, receipts: own } } : verdict;
      });
    });
  }

  /** Publishes over the shared socket. Returns undefined, and has stored nothing, if a POST should follow. */
  async #submit(body: Uint8Array, wanted?: ReplicaRequest): Promise<JsonObject | undefined> {
    const { http } = this;
    const members = { topics: http.namesTopic ? [http.topic] : [], publisher: this.#publisher, ...wanted };
    const token = await http.token();
    const answer = await sharedSocket(http)?.publish(http, token, members, body, this.#bodyBytesMax);
    if (!answer?.["problem"]) return answer;
    return parsing(http.url, () => {
      const problem = object(answer["problem"]);
      if (problem["receipts"]) return problem; // stored, with fewer replicas
      // A POST waits for its turn, and tries a fresh token.
      const socketIsFull = problem["code"] === "gateway.busy" && SOCKET_LIMITS.includes(problem["where"]);
      if (socketIsFull || problem["status"] === 401) return undefined;
      throw refusal(http.url, integer(problem["status"]), problem);
    });
  }

  async #post(body: Uint8Array, wanted?: ReplicaRequest): Promise<JsonObject> {
    const headers = { "Content-Type": MESSAGES_TYPE, "Luxrelay-Publisher": this.#publisher };
    const call = { headers, body, isWorking: () => this.#takesMessages() };
    const post = async (): Promise<JsonObject> => {
      const answer = await this.http.send(`/v1/messages${wanted ? replicaQuery(wanted) : ""}`, call);
      const value = jsonOf(answer);
      if (!value["receipts"]) throw this.http.refusal(answer);
      return value;
    };
    const isImpaired = (value: JsonObject): unknown => value["code"] ?? impairmentOf(value, "publish");
    const value = await post();
    if (!impairmentOf(value, "publish")) return value;
    const { address } = this.http.state;
    address.noteImpaired();
    // A relay that is cut off passes nothing on. The first receipts count, since the copy may be a duplicate.
    if (!wanted?.nonce && !value["code"]) await address.elsewhere(post, isImpaired);
    return value;
  }

  /** Returns whether the relay says so now; all lanes share the question and its answer. */
  async #takesMessages(): Promise<boolean> {
    const { state, timeoutMs } = this.http;
    if (performance.now() - (state.probe.last?.askedAt ?? 0) > timeoutMs / 4) await probeRelay(this.http, true);
    return !state.probe.impairment("publish");
  }

  async json<T>(path: string, parse: (value: JsonObject) => T): Promise<T> {
    const answer = await this.http.get(path);
    return parsing(this.http.url, () => parse(jsonOf(answer)));
  }
}
