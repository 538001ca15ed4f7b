/** The streams of changed heads at one witness, on a socket of their own. */

import type { Claims } from "./claims.js";
import { RemoteError, UnreachableError } from "./errors.js";
import type { Failover } from "./failover.js";
import { endOf, type Gateway } from "./gateway.js";
import type { Http } from "./http.js";
import { array, hex, type JsonObject, object, string } from "./json.js";
import { RelaySocket } from "./relay-socket.js";
import { parsing } from "./responses.js";
import type { SocketStream } from "./socket-stream.js";

const TOPICS_MAX = 256;
const HEADS_OF_A_FRAME = 1000;
/**
 * A witness must not keep the client busy. A stream may begin with a listing of twice the lanes that a relay has by
 * default. Each period then allows a few more frames, and enough for twice the lanes that its readers have.
 */
const FRAMES_MAX = 512;
const FRAMES_OF_A_PERIOD = 8;
const [EVERY_MS_MIN, EVERY_MS_MAX] = [100, 3_600_000];

/** A subscriber, as one witness sees it. */
export interface Watched {
  readonly relays: Failover;
  readonly gateway: Gateway;
  readonly claims: Claims;
  /** Its position. */
  readonly lanes: { readonly size: number };
}

/** Returns the items in lists of at most so many. */
export function inGroupsOf<T>(size: number, items: readonly T[]): T[][] {
  return Array.from({ length: Math.ceil(items.length / size) }, (_, at) => items.slice(at * size, (at + 1) * size));
}

/** Returns the readers that share a stream. One without a cursor would have the others' heads listed again. */
function packed(watched: readonly Watched[]): Watched[][] {
  const ofTopics = watched.filter(({ relays }) => !relays.patterns);
  const resume = (wanted: boolean): Watched[] => ofTopics.filter(({ claims }) => !!claims.cursor === wanted);
  return [
    ...inGroupsOf(TOPICS_MAX, resume(true)),
    ...inGroupsOf(TOPICS_MAX, resume(false)),
    ...watched.filter(({ relays }) => relays.patterns).map((each) => [each]),
  ];
}

function requestOf(pack: readonly Watched[], everyMs: number): JsonObject {
  const patterns = pack[0]?.relays.patterns?.texts;
  const gateways = pack.map(({ gateway }) => gateway);
  const [oldest] = pack.flatMap(({ claims }) => claims.cursor ?? []).sort((x, y) => x.at - y.at);
  const topics = {
    topics: [...new Set(gateways.filter(({ http }) => http.namesTopic).map(({ http }) => http.topic))],
    namespaces: [...new Set(gateways.filter(({ http }) => !http.namesTopic).map(({ namespace }) => namespace))],
  };
  return { ...(patterns ? { patterns } : topics), everyMs, cursor: oldest?.text };
}

interface Followed {
  readonly pack: readonly Watched[];
  /** How many more the stream may have. */
  frames: number;
  /** By `performance.now`, when it was last given more. */
  at: number;
}

export class HeadStreams {
  /** Whether the witness has sent heads. */
  hasListed = false;
  #socket: RelaySocket | undefined;
  readonly #streams = new Map<SocketStream, Followed>();
  #failure: { error: unknown } | undefined;

  constructor(private readonly http: Http) {
    http.signal.addEventListener("abort", this.close);
  }

  /** Opens streams for the readers that have none, or with `merge` for all. Throws once the witness has failed. */
  async follow(watched: readonly Watched[], merge: boolean): Promise<void> {
    const { http } = this;
    const token = await http.token();
    if (this.#failure) throw this.#failure.error;
    const wanted = new Set(watched.map(({ claims }) => claims));
    const needless = [...this.#streams].filter(
      ([, { pack }]) => merge || !pack.some(({ claims }) => wanted.has(claims)),
    );
    for (const [stream] of needless) this.#streams.delete(stream);
    for (const { pack } of this.#streams.values()) for (const { claims } of pack) wanted.delete(claims);
    if (!this.#socket?.isOpen) this.#socket = new RelaySocket(http.openSocket(token, true), http, token, true);
    const everyMs = Math.min(Math.max(EVERY_MS_MIN, Math.round(http.connection.timeoutMs)), EVERY_MS_MAX);
    for (const pack of packed(watched.filter(({ claims }) => wanted.has(claims)))) {
      const stream = this.#socket.add(http, token, "heads", requestOf(pack, everyMs), []);
      const followed = { pack, frames: FRAMES_MAX, at: performance.now() };
      for (const { claims } of pack) claims.lossy = false;
      this.#streams.set(stream, followed);
      this.#read(stream, followed).catch((error: unknown) => {
        this.#failure ??= { error };
        this.close();
      });
    }
    // Only now, since a socket closes with its last stream.
    for (const [stream] of needless) stream.close();
  }

  readonly close = (): void => {
    this.http.signal.removeEventListener("abort", this.close);
    const streams = [...this.#streams.keys()];
    this.#streams.clear();
    for (const stream of streams) stream.close();
  };

  async #read(stream: SocketStream, followed: Followed): Promise<void> {
    const { url } = this.http;
    const { pack } = followed;
    const byTopic = new Map<string, Watched[]>();
    for (const each of pack) byTopic.set(each.relays.namespace, [...(byTopic.get(each.relays.namespace) ?? []), each]);
    for await (const frame of stream.frames()) {
      if (!this.#streams.has(stream)) return;
      const periods = Math.floor((performance.now() - followed.at) / this.http.connection.timeoutMs);
      if (periods) {
        const lanes = pack.reduce((sum, each) => sum + each.lanes.size + each.claims.lanes.size, 0);
        const more = FRAMES_OF_A_PERIOD + (2 * lanes) / HEADS_OF_A_FRAME;
        [followed.frames, followed.at] = [Math.min(followed.frames, FRAMES_MAX) + more, performance.now()];
      }
      if (--followed.frames < 0) throw new RemoteError(`${url} sends too many heads`);
      parsing(url, () => {
        const { type, heads, cursor } = object(JSON.parse(string(frame)));
        if (type !== "heads") return;
        if (array(heads).length > HEADS_OF_A_FRAME) throw new RangeError("too many heads in a frame");
        this.hasListed = true;
        for (const head of array(heads).map(object)) {
          const parent = hex(head["parentId"], 20);
          // A reader by pattern has no namespace.
          const readers = byTopic.get("") ?? byTopic.get(parent) ?? [];
          for (const { claims } of readers) claims.add({ ...endOf(head), parent });
        }
        for (const { claims } of cursor ? pack : []) claims.listed(string(cursor), performance.now());
      });
    }
    // After a new token the relay ends a stream, and the next `follow` opens it again.
    if (this.#streams.delete(stream) && !this.hasListed) {
      throw new UnreachableError(`${url} has ended the stream of heads`);
    }
  }
}
