/**
 * One WebSocket to a relay. It carries all streams of a `connect`, and its small publishes while it has a stream
 * or a publisher keeps it. A witness's socket carries only streams of heads.
 *
 * A client's only address may be a load balancer's. So while its relay is impaired, further sockets look for another.
 * The old one is kept meanwhile: the last relay of a cluster calls itself cut off too, and is all that is left.
 */

import { concat, utf8, viewOf } from "./bytes.js";
import { logWarning, RemoteError, UnreachableError } from "./errors.js";
import type { Http } from "./http.js";
import { integer, type JsonObject, object } from "./json.js";
import type { RelayState } from "./relay-state.js";
import { renewBefore } from "./renewal.js";
import { impairmentOf, parsing, refusal } from "./responses.js";
import { clusterSize, type Milliseconds, millisecondsOf, peerIdOf } from "./shared-address.js";
import { type Carrier, type Frame, SocketStream } from "./socket-stream.js";
import { abortable, after, afterTimeout, Condition, sleep } from "./wait.js";

const TOKEN_EXPIRED = 4401;
/** A larger publish would hold up the pings and credit behind it. */
const PUBLISH_BYTES_MAX = 64 * 1024;
/** An answer within this time, or a quarter of the timeout, takes no ping. */
const PROMPT_MS = 1000;
const MESSAGE_BYTES_MAX = 8 * 1024 * 1024;
/** Half of what a relay allows by default. */
const UNANSWERED_MAX = 32;
/** The id of a `refresh` that a stream needs; other requests count from 1. */
const REFRESH = 0;
/** So many further sockets follow each other at once; then the pause doubles. */
const FURTHER_AT_ONCE = 3;
const FURTHER_PAUSE_MS_MIN = 250;
const FURTHER_PAUSE_MS_MAX = 8000;
/** How long the socket of another relay waits for the streams of the old one. */
const HANDOVER_MS = 3000;
/** How long a socket without streams waits for the next publish; so long it keeps a Node process running. */
const KEPT_MS = 1000;
/** One failed upgrade may be a relay that stopped just after its answer; so many point to a proxy. */
const FAILED_UPGRADES_TO_WARN = 3;
const NO_UPGRADE =
  "the relay answers requests, but no WebSocket opens; " +
  "a proxy in front of it must use HTTP/1.1 and forward the Upgrade and Connection headers, " +
  "and allow the size of the token and the cookies";

/** A message that comes in parts. */
interface Parts {
  readonly bytes: Uint8Array;
  readonly text: boolean;
  filled: number;
}

/** Of each relay, the socket that new streams join. */
const shared = new WeakMap<RelayState, RelaySocket>();

/** Returns the socket that a relay's streams share, which may still be opening. */
export function sharedSocket({ state }: Http): RelaySocket | undefined {
  return shared.get(state);
}

/** Opens a stream on the relay's shared socket, or on a new one. */
export async function openStream(
  http: Http,
  kind: SocketStream["kind"],
  request: JsonObject,
  rest: readonly JsonObject[] = [],
): Promise<SocketStream> {
  const token = await http.token();
  return joined(http, token).add(http, token, kind, request, rest);
}

/** Has the next publishes use the shared socket, and so reach one relay; returns the milliseconds of that. */
export async function keepSocket(http: Http): Promise<Milliseconds | undefined> {
  return joined(http, await http.token()).keep(http);
}

function joined(http: Http, token: string): RelaySocket {
  const carrier = shared.get(http.state) ?? new RelaySocket(http.openSocket(token), http, token);
  shared.set(http.state, carrier);
  return carrier;
}

function anyImpairment(fitness: JsonObject): string {
  return ["publish", "subscribe", "groups"].map((service) => impairmentOf(fitness, service)).find(Boolean) ?? "";
}

export class RelaySocket implements Carrier {
  readonly #streams = new Map<number, SocketStream>();
  /** By id, what takes the answer to a publish or a renewal. */
  readonly #unanswered = new Map<number, (answer: JsonObject | Error) => void>();
  readonly #pongs = new Map<number, (pong: JsonObject) => void>();
  #lastId = 0;
  /** Unanswered `refresh` frames; until there are none, the socket may still have an earlier token. */
  #refreshes = 0;
  /** The id of the request after which the relay pushes its impairments. */
  #watchId: number | undefined;
  #hasOpened = false;
  /** The stream that the frames belong to. */
  #receiver: SocketStream | undefined;
  #parts: Parts | undefined;
  #milliseconds: Milliseconds | undefined;
  #peerId = "";
  /** Why the relay has last called a service of this socket impaired. */
  #impairment = "";
  #isRelocating = false;
  /** Notified at the greeting and at the end. */
  readonly #changed = new Condition();
  #heardAt = performance.now();
  #answerIsDue = false;
  #closed = false;
  #stopWatching: () => void;
  #stopRenewing: (() => void) | undefined;
  #stopKeeping: (() => void) | undefined;

  constructor(
    private readonly socket: WebSocket,
    private readonly http: Http,
    private token: string,
    private readonly isWitness = false,
  ) {
    this.#stopWatching = this.#expectAnswer(http.connectTimeoutMs);
    http.tokenSource.sockets.add(this.#close);
    socket.binaryType = "arraybuffer";
    socket.onopen = () => {
      this.#opened();
    };
    socket.onmessage = ({ data }: MessageEvent<string | ArrayBuffer>) => {
      if (this.#closed) return;
      this.#heard();
      if (!isWitness) http.state.receivedBytes += typeof data === "string" ? data.length : data.byteLength;
      try {
        this.#route(typeof data === "string" ? data : new Uint8Array(data));
      } catch (error) {
        this.#close(error as Error);
      }
    };
    socket.onerror = () => undefined; // a close follows
    socket.onclose = ({ code, reason }) => {
      if (this.#closed) return;
      this.#close(code === TOKEN_EXPIRED ? undefined : this.#whyEnded(`${code}${reason && `, ${reason}`}`));
    };
  }

  get isOpen(): boolean {
    return !this.#closed;
  }

  /** A browser hides why a handshake has failed, but each follows a request for the relay's limits. */
  #whyEnded(how: string): Error {
    const { url, state } = this.http;
    const ended = `${url}: the stream ended (${how})`;
    if (this.#hasOpened || state.probe.failing || this.isWitness) return new UnreachableError(ended);
    const error = new UnreachableError(`${ended}: ${NO_UPGRADE}`);
    // Where a socket has worked before, readers wait without a limit and never throw this error.
    if (++state.failedUpgrades === FAILED_UPGRADES_TO_WARN && state.hasStreamed) logWarning(error);
    return error;
  }

  add(
    http: Http,
    token: string,
    kind: SocketStream["kind"],
    request: JsonObject,
    rest: readonly JsonObject[],
  ): SocketStream {
    const stream = new SocketStream(this, ++this.#lastId, http, token, kind, request, rest);
    this.#streams.set(stream.id, stream);
    if (this.#hasOpened) this.#start(stream);
    return stream;
  }

  /** See `keepSocket`. */
  async keep({ connectTimeoutMs, signal }: Http): Promise<Milliseconds | undefined> {
    if (!this.#milliseconds) await this.#changed.wait(connectTimeoutMs, signal);
    this.#stopKeeping?.();
    this.#stopKeeping = after(KEPT_MS, () => {
      this.#stopKeeping = undefined;
      this.#closeIfUnused();
    });
    return this.#milliseconds;
  }

  /** Returns the `result` or `error` frame; undefined if it has sent nothing, because HTTP suits better. */
  async publish(
    http: Http,
    token: string,
    members: JsonObject,
    body: Uint8Array,
    bytesMax: number,
  ): Promise<JsonObject | undefined> {
    const usable =
      this.#hasOpened && (this.#streams.size > 0 || this.#stopKeeping) && token === this.token && !this.#refreshes;
    if (!usable || this.#unanswered.size >= UNANSWERED_MAX) return undefined;
    const id = ++this.#lastId;
    const proof = members["nonce"] ? true : undefined;
    const head = utf8(JSON.stringify({ type: "publish", id, ...members, proof }));
    if (4 + head.length + body.length > Math.min(bytesMax, PUBLISH_BYTES_MAX)) return undefined;
    const frame = concat(new Uint8Array(4), head, body);
    viewOf(frame).setUint32(0, head.length);
    const ended = new AbortController();
    try {
      http.signal.throwIfAborted();
      const answered = new Promise<JsonObject | Error>((resolve) => this.#unanswered.set(id, resolve));
      this.socket.send(frame);
      const answer = await abortable(Promise.race([answered, this.#late(http, ended.signal)]), http.signal);
      if (answer instanceof Error) throw answer;
      http.state.answered();
      return answer;
    } finally {
      ended.abort();
      this.#unanswered.delete(id);
      this.#closeIfUnused();
    }
  }

  /**
   * Resolves to an error once the answer is overdue. On a slow link the request may still be on its
   * way, or the answer behind a long message. A ping travels behind both, so its pong shows when the
   * request has arrived, and a further pong that no answer has left.
   */
  async #late(http: Http, signal: AbortSignal): Promise<Error> {
    const { timeoutMs, publishMs } = http;
    const promptMs = Math.min(PROMPT_MS, timeoutMs / 4);
    for (let waitMs = promptMs, waitedMs = 0; ; waitMs = Math.max(timeoutMs - waitedMs, timeoutMs / 4)) {
      await sleep(waitMs, signal);
      waitedMs += waitMs;
      const id = ++this.#lastId;
      try {
        const ponged = new Promise<JsonObject>((resolve) => this.#pongs.set(id, resolve));
        this.#ping(id);
        const isImpaired = impairmentOf(await abortable(ponged, signal), "publish");
        if (waitedMs >= (isImpaired ? timeoutMs : publishMs)) return http.stalled(timeoutMs);
      } finally {
        this.#pongs.delete(id);
      }
    }
  }

  send(stream: SocketStream, frame: JsonObject): void {
    this.#send({ ...frame, stream: stream.id });
  }

  remove(stream: SocketStream): void {
    this.#streams.delete(stream.id);
    if (this.#receiver === stream) this.#receiver = undefined;
    this.#closeIfUnused();
    if (this.#hasOpened) this.send(stream, { type: "close" });
  }

  #closeIfUnused(): void {
    if (!this.#streams.size && !this.#unanswered.size && !this.#stopKeeping) this.#close();
  }

  #opened(): void {
    const { state } = this.http;
    [state.hasStreamed, state.failedUpgrades] = [true, 0];
    this.#hasOpened = true;
    for (const stream of [...this.#streams.values()]) this.#start(stream);
  }

  #greeted(hello: JsonObject): void {
    const { state, connection } = this.http;
    const limits = object(hello["limits"]);
    this.#peerId = peerIdOf(limits);
    this.#milliseconds = millisecondsOf(limits);
    this.#impairment = anyImpairment(hello);
    this.#changed.notify();
    const hasAlternative = connection.urls.length > 1 || clusterSize(limits) > 1;
    if (hasAlternative && shared.get(state) === this) this.#watchFitness();
  }

  #watchFitness(): void {
    this.#send({ type: "watch", id: (this.#watchId = ++this.#lastId) });
  }

  #noteFitness(fitness: JsonObject): void {
    this.http.state.probe.push(fitness);
    this.#impairment = anyImpairment(fitness);
    if (this.#isRelocating || this.http.connection.urls.length > 1) return;
    this.#relocate().catch(logWarning);
  }

  async #relocate(): Promise<void> {
    const { state, timeoutMs } = this.http;
    const isDue = (): boolean => !!this.#impairment && shared.get(state) === this;
    this.#isRelocating = true;
    for (let pauses = 1 - FURTHER_AT_ONCE; isDue(); pauses++) {
      const other = new RelaySocket(this.http.openSocket(this.token), this.http, this.token);
      await Promise.race([other.#changed.wait(timeoutMs / 2), this.#changed.wait(timeoutMs)]);
      if (isDue() && other.isOpen && other.#peerId && other.#peerId !== this.#peerId && !other.#impairment) {
        logWarning(new UnreachableError(`relay ${this.#peerId}: ${this.#impairment}; continuing at ${other.#peerId}`));
        shared.set(state, other);
        other.#watchFitness();
        this.#close();
        await other.#changed.wait(HANDOVER_MS);
      }
      other.#closeIfUnused();
      this.#changed.notify(); // stops the timer
      const pauseMs = Math.min(FURTHER_PAUSE_MS_MIN * 2 ** pauses, FURTHER_PAUSE_MS_MAX) * (1 + Math.random() / 2);
      if (pauses >= 0 && isDue()) await this.#changed.wait(pauseMs);
    }
    this.#isRelocating = false;
  }

  /** Returns whether this was the shared socket. */
  #stopSharing(): boolean {
    const { state } = this.http;
    return shared.get(state) === this && shared.delete(state);
  }

  #start(stream: SocketStream): void {
    const { token, kind, request, http } = stream;
    // It applies to all later frames, so the answer is not waited for.
    if (token !== this.token) {
      this.#send({ type: "refresh", id: REFRESH, token });
      this.#refreshes++;
    }
    this.token = token;
    const named = kind === "subscribe" && http.namesTopic && { namespaces: [], topics: [http.topic] };
    this.send(stream, { type: "open", [kind]: { ...request, ...named } });
    for (const frame of stream.rest) this.send(stream, frame);
  }

  /** Schedules the renewal of the token that a `hello` or the result of a `refresh` describes. */
  #renewBefore(terms: JsonObject): void {
    this.#stopRenewing?.();
    if (this.http.tokenSource.renewable) this.#stopRenewing = renewBefore(terms, this.#renew);
  }

  /** The next token is used only once the relay has taken it, so a bad one ends nothing. */
  readonly #renew = async (signal: AbortSignal): Promise<void> => {
    const [source, token] = [this.http.tokenSource, this.token];
    const next = await source.next(token, signal);
    if (next === token || token !== this.token) return;
    const id = ++this.#lastId;
    // Also an answer that comes after the signal's deadline counts.
    const answered = new Promise<void>((resolve) => {
      this.#unanswered.set(id, (answer) => {
        this.#unanswered.delete(id);
        resolve();
        if (!(answer instanceof Error) && answer["type"] === "result" && token === this.token) {
          source.replace(token, (this.token = next));
          this.#renewBefore(answer);
        }
        this.#closeIfUnused();
      });
    });
    this.#send({ type: "refresh", id, token: next });
    await answered;
  };

  #route(frame: Frame): void {
    if (this.#parts) {
      this.#addPart(this.#parts, frame);
      return;
    }
    if (typeof frame !== "string") return this.#receiver?.push(frame);
    const { url } = this.http;
    parsing(url, () => {
      const value = object(JSON.parse(frame));
      const { type, id, cost, problem } = value;
      const stream = this.#streams.get(value["stream"] as number);
      const refused = (): Error => refusal(url, integer(object(problem)["status"]), object(problem));
      if (type === "hello") this.#greeted(value);
      if (this.#closed) return;
      if (this.#watchId && (type === "fitness" || (type === "result" && id === this.#watchId))) {
        this.#noteFitness(value);
        return;
      }
      if (type === "pong") this.#pongs.get(id as number)?.(value);
      if (value["receiving"]) this.#moved();
      if (type === "parts") {
        const size = integer(value["bytes"]);
        if (size > MESSAGE_BYTES_MAX) throw new RangeError(`a message exceeds ${MESSAGE_BYTES_MAX} bytes`);
        this.#parts = { bytes: new Uint8Array(size), filled: 0, text: value["text"] === true };
      } else if (type === "events") (this.#receiver = stream)?.push(integer(cost));
      else if (type === "closed") stream?.close(problem ? refused() : undefined);
      else if (id && (type === "result" || type === "error")) this.#unanswered.get(id as number)?.(value);
      else if (type === "hello" || (type === "result" && !--this.#refreshes)) this.#renewBefore(value);
      // A token that cannot replace the last one, as after another login, needs a new socket.
      else if (type === "error") this.#close(id === REFRESH ? undefined : refused());
      else if (type !== "result" && type !== "pong") this.#receiver?.push(frame);
    });
  }

  #addPart(parts: Parts, part: Frame): void {
    if (typeof part === "string" || !part.length || parts.filled + part.length > parts.bytes.length) {
      throw new RemoteError(`${this.http.url}: the parts of a message do not fit`);
    }
    parts.bytes.set(part, parts.filled);
    this.#moved();
    if ((parts.filled += part.length) < parts.bytes.length) return;
    this.#parts = undefined;
    this.#receiver?.push(parts.text ? new TextDecoder().decode(parts.bytes) : parts.bytes);
  }

  #moved(): void {
    if (this.#pongs.size) this.http.state.uplink.movedAt = performance.now();
  }

  #send(frame: JsonObject): void {
    if (!this.#closed) this.socket.send(JSON.stringify(frame));
  }

  readonly #close = (error?: Error): void => {
    if (this.#closed) return;
    this.#closed = true;
    this.http.tokenSource.sockets.delete(this.#close);
    if (this.#stopSharing()) this.http.state.probe.pushed = undefined;
    this.#stopWatching();
    this.#stopRenewing?.();
    this.socket.close();
    this.#changed.notify();
    for (const stream of [...this.#streams.values()]) stream.close(error);
    // Never a refusal, because the relay may have stored the messages.
    const lost = `${this.http.url}: the socket closed before its answer`;
    for (const answer of this.#unanswered.values()) answer(new UnreachableError(lost, { cause: error }));
  };

  #heard(): void {
    this.#heardAt = performance.now();
    if (!this.#answerIsDue) return;
    this.#answerIsDue = false;
    this.#stopWatching();
    this.#watch();
  }

  /** A page cannot see the relay's pings, so a socket that is quiet for half the timeout sends its own. */
  #watch(): void {
    const leftMs = this.#heardAt + this.http.connection.timeoutMs / (this.isWitness ? 1 : 2) - performance.now();
    if (leftMs > 0)
      this.#stopWatching = after(leftMs, () => {
        this.#watch();
      });
    else this.#ping();
  }

  #ping(id?: number): void {
    this.#send({ type: "ping", id });
    if (this.#answerIsDue || this.#closed) return;
    this.#stopWatching();
    this.#stopWatching = this.#expectAnswer(this.http.connection.timeoutMs);
  }

  #expectAnswer(timeoutMs: number): () => void {
    this.#answerIsDue = true;
    return afterTimeout(timeoutMs, () => {
      this.#close(this.http.stalled(timeoutMs));
    });
  }
}
