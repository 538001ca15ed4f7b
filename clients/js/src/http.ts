/** Requests to one relay: token, deadline, size limit and error responses. */

import type { Connection } from "./connection.js";
import { describe, NoTokenError, type RefusedError, RemoteError, UnreachableError } from "./errors.js";
import { jsonOf } from "./json.js";
import { hasAnswered, RelayState } from "./relay-state.js";
import { type HttpAnswer, refusal } from "./responses.js";
import type { TokenSource } from "./token.js";
import { BYTES_PER_MS_MIN } from "./uplink.js";
import { sleep, within } from "./wait.js";

const MULTIPLEXED = "luxrelay.v2";
const RESPONSE_BYTES_MAX = 64 * 1024 * 1024;
/** Asks for long messages in parts, since a page does not see one arrive. */
const PARTS = "luxrelay.parts";
/** Announces that this client reads packs of format 2; a relay refuses them to any other. */
const PACKS = "luxrelay.packs.2";
/** Between two questions to a relay while an upload is under way. */
const WATCH_MS_MAX = 5000;
/** The first answer is small, so a longer wait would only delay the next attempt after a silent outage. */
const CONNECT_MS_MAX = 15_000;
/** A publish has so many timeouts at a relay that shows that it works, but no more than relays allow a timestamp. */
const LIVE_TIMEOUTS = 4;
const LIVE_MS_MAX = 30_000;

/** Without a reason, each abort would make an error with a stack trace. */
const ANSWERED = new Error("the relay has answered");

export interface HttpCall {
  readonly headers?: Record<string, string>;
  readonly body?: Uint8Array;
  readonly timeoutMs?: number;
  /** Asked while the answer is slow; as long as it holds, the call has `publishMs`. */
  readonly isWorking?: () => Promise<boolean>;
}

export class Http {
  /** Whether requests name the topic; the relay's limits decide. */
  namesTopic = false;
  readonly state: RelayState;
  readonly tokenSource: TokenSource;
  /** The token of the last call. */
  lastToken = "";

  constructor(
    readonly url: string,
    readonly connection: Connection,
    /** Empty for patterns. */
    readonly topic: string,
    /** Aborts when the publisher or subscriber closes. */
    readonly signal: AbortSignal,
  ) {
    this.state = RelayState.of(connection, url);
    this.tokenSource = connection.tokens?.get(url) ?? connection.token;
  }

  /** How long the relay may be silent. */
  get timeoutMs(): number {
    return this.connection.timeoutMs * this.state.slowdown;
  }

  /**
   * How long a publish may take at a relay that answers other requests: it is busy and not dead, and the next relay
   * would get the same work.
   */
  get publishMs(): number {
    const { timeoutMs } = this;
    return Math.max(timeoutMs, Math.min(LIVE_TIMEOUTS * timeoutMs, LIVE_MS_MAX));
  }

  /** How long a probe or a WebSocket's handshake may take. */
  get connectTimeoutMs(): number {
    return Math.min(this.timeoutMs, Math.max(this.connection.timeoutMs, CONNECT_MS_MAX));
  }

  /** Returns an `Http` for the same relay that names no topic, and aborts with another signal. */
  unnamed(signal: AbortSignal): Http {
    return new Http(this.url, this.connection, "", signal);
  }

  /** Notes a timeout and returns its error. */
  stalled(timeoutMs: number): UnreachableError {
    this.state.stalled(timeoutMs / this.connection.timeoutMs);
    return new UnreachableError(`${this.url} did not answer within ${timeoutMs} ms`);
  }

  /** Forgets the token of the last call; returns whether there may be another. */
  discardToken(): boolean {
    return this.tokenSource.discard(this.lastToken);
  }

  /** Returns the answer, whatever its status. After a 401 it tries one fresh token. */
  async send(path: string, call: HttpCall = {}): Promise<HttpAnswer> {
    const token = await this.token();
    let answer = await this.#fetch(path, call, token);
    if (answer.status === 401 && this.tokenSource.discard(token)) {
      answer = await this.#fetch(path, call, await this.token());
    }
    if (answer.status === 503) this.state.address.reconnect();
    // While another relay serves, no error reaches the application.
    if (answer.status === 401 && !this.state.warnedOfToken && hasAnswered(this.connection, this.state)) {
      this.state.warnedOfToken = true;
      console.warn(`luxrelay: ${this.url} refuses the token, so it can neither check nor replace another relay`);
    }
    return answer;
  }

  /** Returns a gateway's answer with status 200. */
  async get(path: string, call?: HttpCall): Promise<HttpAnswer> {
    const answer = await this.send(path, call);
    if (answer.status === 200 && !answer.headers.get("content-type")?.startsWith("text/html")) return answer;
    throw this.refusal(answer);
  }

  refusal(answer: HttpAnswer): RefusedError {
    return refusal(this.url, answer.status, jsonOf(answer), Number(answer.headers.get("retry-after")));
  }

  openSocket(token: string, isWitness = false): WebSocket {
    // Browsers cannot set the headers of a WebSocket.
    const protocols = [MULTIPLEXED, PARTS, PACKS];
    if (isWitness) protocols.push("luxrelay.witness"); // it displaces no subscriber
    if (token) protocols.push(`luxrelay.token.${token}`);
    return this.connection.webSocket(`ws${this.url.slice("http".length)}/v1/stream`, protocols);
  }

  async token(): Promise<string> {
    const late = (): Error => new NoTokenError("the token callback did not return in time");
    this.signal.throwIfAborted();
    const source = this.tokenSource;
    const token = source.current ?? within(2 * this.timeoutMs, this.signal, late, (signal) => source.get(signal));
    return (this.lastToken = await token);
  }

  #fetch(path: string, call: HttpCall, token: string): Promise<HttpAnswer> {
    const headers = { ...call.headers };
    if (token) headers["Authorization"] = `Bearer ${token}`;
    if (this.namesTopic) headers["Luxrelay-Topic"] = encodeURIComponent(this.topic);
    // A browser ignores this header.
    if (this.state.address.takeReconnect()) headers["Connection"] = "close";
    const body = (call.body ?? null) as Uint8Array<ArrayBuffer> | null;

    const { timeoutMs = this.timeoutMs } = call;
    const late = (): Error => this.stalled(timeoutMs);
    return within(timeoutMs, this.signal, late, async (signal, extend) => {
      const moved = (bytes: number): void => {
        extend(bytes / BYTES_PER_MS_MIN, timeoutMs);
      };
      const uploadMs = this.state.uplink.allowedMs(body?.length ?? 0);
      const uploaded = new AbortController();
      if (uploadMs) extend(uploadMs);
      try {
        // A redirect could carry the token or a message elsewhere.
        const init = { method: body ? "POST" : "GET", headers, body, signal, redirect: "manual" } as const;
        const asked = [this.connection.fetch(this.url + path, init)];
        if (uploadMs > timeoutMs / 2) asked.push(this.#watch(uploaded.signal));
        // If the question fails, the call ends at its own deadline.
        if (call.isWorking) this.#prolong(call.isWorking, extend, uploaded.signal).catch(() => undefined);
        const response = await Promise.race(asked).finally(() => {
          uploaded.abort(ANSWERED);
        });
        this.state.answered();
        return { status: response.status, headers: response.headers, body: await this.#read(response, moved) };
      } catch (error) {
        if (error instanceof RemoteError || error instanceof UnreachableError) throw error;
        // Node names the cause. A browser hides it, and a refused origin looks the same.
        const { cause } = error as Error;
        const why = cause ? describe(cause) : "is it running, and is this page's origin in gateway.cors_origins?";
        throw new UnreachableError(`${this.url} cannot be reached: ${why}`, { cause: error });
      }
    });
  }

  /** Starts a call's timeout again each time that the relay is found to work. */
  async #prolong(isWorking: () => Promise<boolean>, extend: (ms: number) => void, signal: AbortSignal): Promise<void> {
    const { timeoutMs, publishMs } = this;
    for (let leftMs = publishMs - timeoutMs; leftMs > 0;) {
      const since = performance.now();
      await sleep(timeoutMs / 4, signal);
      if (!(await isWorking())) return;
      const moreMs = Math.min(performance.now() - since, leftMs);
      extend(moreMs);
      leftMs -= moreMs;
    }
  }

  /** `fetch` reports no progress of an upload, so a long one goes on only while the relay answers something else. */
  async #watch(signal: AbortSignal): Promise<never> {
    for (const http = this.unnamed(signal); ;) {
      await sleep(Math.min(this.timeoutMs / 2, WATCH_MS_MAX), signal);
      await http.#fetch("/v1/limits", {}, this.lastToken);
      this.state.uplink.movedAt = performance.now();
    }
  }

  async #read(response: Response, moved: (bytes: number) => void): Promise<Uint8Array> {
    const reader = response.body?.getReader();
    const chunks: Uint8Array[] = [];
    let size = 0;
    for (let chunk; (chunk = (await reader?.read())?.value);) {
      size += chunk.length;
      if (size > RESPONSE_BYTES_MAX) {
        await reader?.cancel();
        throw new RemoteError(`${this.url}: a response exceeds ${RESPONSE_BYTES_MAX} bytes`);
      }
      chunks.push(chunk);
      moved(chunk.length);
    }
    const body = new Uint8Array(size);
    let offset = 0;
    for (const chunk of chunks) {
      body.set(chunk, offset);
      offset += chunk.length;
    }
    return body;
  }
}
