// The shared relays, and a network between them and a client on which a test causes faults.
import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { createHmac, randomBytes } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";

import { signPack } from "../dist/blob/excerpt.js";
import { packOf } from "../dist/blob/pack.js";
import { signHeader } from "../dist/header.js";
import { Client, connect, SigningKey } from "../dist/index.js";
import { laneOf, openPolicyHash, topicNamespace } from "../dist/namespace.js";
import { Publisher } from "../dist/publisher.js";
import { encodeRecord, MESSAGES_TYPE } from "../dist/records.js";
import { openWebSocket } from "../dist/websocket-node.js";
import { PYTHON } from "./dev-relay.js";
import { stopClockFor } from "./relay-clock.js";

export const { a, b, strict, jwtKey } = JSON.parse(process.env.TEST_RELAYS);
stopClockFor([a, b, strict]);
const PATIENT = { timeoutMs: 60_000, connectMs: 60_000 };
export const keyNumber = (number) => new SigningKey(new Uint8Array(32).fill(number));
export const numbered = (count) => Array.from({ length: count }, (_, index) => `message ${index + 1}`);
export const topicOf = (t) => `/test/1/${t.name}`;

export function jwt(claims, lifetimeS = 3600) {
  const usual = { iss: "backend", aud: "relays", sub: "alice", scope: "read publish" };
  const exp = Math.ceil(Date.now() / 1000 + lifetimeS);
  const parts = [
    { alg: "HS256", typ: "JWT" },
    { ...usual, exp, ...claims },
  ];
  const text = parts.map((part) => Buffer.from(JSON.stringify(part)).toString("base64url")).join(".");
  return `${text}.${createHmac("sha256", jwtKey).update(text).digest("base64url")}`;
}

export async function eventually(reached) {
  const deadline = performance.now() + 60_000;
  while (!(await reached())) {
    assert.ok(performance.now() < deadline, `never true: ${reached}`);
    await sleep(10);
  }
}

const SOCKET_FRAMES = ["hello", "events", "result", "pong"];

/** Answers a publish as a full socket does. The client then uses HTTP, where `onPublish` can harm it. */
function refusalOf(frame) {
  const bytes = Buffer.from(frame);
  const { id } = JSON.parse(bytes.subarray(4, 4 + bytes.readUInt32BE()));
  const problem = { status: 503, code: "gateway.busy", where: "gateway.socket_requests_max" };
  return JSON.stringify({ type: "error", id, problem });
}

export class Network {
  /** Relays that refuse connections. */
  down = new Set();
  /** Relays that never answer. */
  silent = new Set();
  /** Handlers for the next publish requests; each gets a function that forwards its request. */
  onPublish = [];
  /** Returns a response that replaces the relay's, if any. */
  onRequest = () => undefined;
  /** Returns the frames that the client gets for one of a relay's streams. */
  onFrame = (frame) => [frame];
  /** May change a relay's limits and their headers. */
  onLimits = undefined;
  requests = [];
  sockets = [];

  connect(relays, options = {}) {
    const fetch = (url, init) => this.#fetch(url, init, relays);
    const webSocket = (url, protocols) => this.#webSocket(url, protocols, relays);
    const urls = relays.map(({ url }) => url);
    return connect(urls, options.token ?? relays[0].token, { ...PATIENT, ...options, fetch, webSocket });
  }

  stop(relay) {
    this.down.add(relay);
    for (const each of this.sockets) if (each.relay === relay) each.real.terminate();
  }

  get published() {
    return this.requests.filter(({ body }) => body);
  }

  async #fetch(url, init, relays) {
    const relay = relays.find((each) => url.startsWith(`${each.url}/`));
    this.requests.push({ url, ...init });
    if (this.down.has(relay)) throw new TypeError("fetch failed");
    if (this.silent.has(relay)) await sleep(600_000, undefined, { signal: init.signal });
    // Each test relay has a token of its own, and a client sends one to all.
    const headers = { ...init.headers, ...(relay !== relays[0] && { Authorization: `Bearer ${relay.token}` }) };
    const forward = () => fetch(url, { ...init, headers });
    if (init.body && this.onPublish.length) return this.onPublish.shift()(forward);
    if (this.onLimits && url.endsWith("/v1/limits")) {
      const answer = await forward();
      const [limits, changed] = [await answer.json(), new Headers(answer.headers)];
      changed.delete("content-length");
      this.onLimits(limits, changed, relay);
      return Response.json(limits, { status: answer.status, headers: changed });
    }
    return (await this.onRequest(url, relay)) ?? forward();
  }

  #webSocket(url, protocols, relays) {
    const relay = relays.find((each) => url.startsWith(`ws${each.url.slice(4)}/`));
    // Without parts, so that `onFrame` gets whole messages.
    const offered = protocols.filter((each) => each !== "luxrelay.parts");
    const own = (each) => (each.startsWith("luxrelay.token.") ? `luxrelay.token.${relay.token}` : each);
    const real = openWebSocket(url, relay === relays[0] ? offered : offered.map(own));
    const socket = { relay, real, protocols, sent: [], close: () => real.close() };
    socket.send = (data) => {
      if (typeof data !== "string") return void queueMicrotask(() => socket.onmessage({ data: refusalOf(data) }));
      const frame = JSON.parse(data);
      if (frame.type === "watch") return; // `onLimits` decides on impairments, so the relay must not push its own
      socket.sent.push(frame.subscribe ?? frame.join ?? frame);
      real.send(data);
    };
    real.binaryType = "arraybuffer";
    real.onopen = () => socket.onopen();
    real.onerror = () => socket.onerror();
    real.onclose = (event) => socket.onclose(event);
    real.onmessage = ({ data }) => {
      if (this.silent.has(relay)) return;
      const isOfSocket = typeof data === "string" && SOCKET_FRAMES.includes(JSON.parse(data).type);
      for (const frame of isOfSocket ? [data] : this.onFrame(data, relay)) socket.onmessage({ data: frame });
    };
    this.sockets.push(socket);
    return socket;
  }
}

/** Returns a network whose relays do not tell their time, as behind a proxy that drops the header. */
export const timeless = () =>
  Object.assign(new Network(), { onLimits: (_, headers) => headers.delete("luxrelay-time") });

export const direct = (relay, options) => connect(relay.url, relay.token, { ...PATIENT, ...options });

/** Opens a publisher that closes with the test. */
export async function openPublisher(t, options = {}) {
  const warnings = [];
  const defaults = { relay: direct(a), onWarning: (error) => warnings.push(error) };
  const publisher = await Publisher.open(topicOf(t), { ...defaults, ...options });
  t.after(() => publisher.close({ flush: false }).catch(() => {}));
  return Object.assign(publisher, { warnings });
}

/** Opens a subscriber that closes with the test, and collects its events. */
export async function openSubscriber(t, options = {}, topic = topicOf(t)) {
  const events = [];
  const defaults = { relay: direct(a), refillMs: 20, onEvent: (event) => events.push(event) };
  const { relay, ...others } = { ...defaults, ...options };
  const subscriber = await new Client(relay).subscribe(topic, others);
  t.after(() => subscriber.close());
  return Object.assign(subscriber, { events, eventsOf: (type) => events.filter((event) => event.type === type) });
}

export async function take(subscriber, count) {
  const texts = [];
  while (texts.length < count) {
    const message = await subscriber.receive(60_000);
    assert.ok(message, `only ${texts.length} of ${count} messages came: ${texts.slice(-5)}`);
    texts.push(message.text);
  }
  return texts;
}

/** Receives until an event has come so many times; no message may come before. */
export function untilEvent(subscriber, type, count = 1) {
  return eventually(async () => {
    assert.equal((await subscriber.receive(0))?.text, undefined);
    return subscriber.eventsOf(type).length >= count;
  });
}

/** Returns sequence and text of what a relay has in a lane, read without the client. */
export async function storedIn(relay, lane) {
  const headers = { Authorization: `Bearer ${relay.token}`, Accept: "application/json;packs=2" };
  const page = await (await fetch(`${relay.url}/v1/namespaces/${lane}/messages?limit=1000`, { headers })).json();
  return page.messages.map(({ header, blob }) => [header.seq, Buffer.from(blob, "base64").toString()]);
}

export const inSequence = (texts) => texts.map((text, index) => [index + 1, text]);

export function signed(t, key, seq, text, fields = {}) {
  const namespace = topicNamespace(topicOf(t));
  const payload = Buffer.from(text);
  const usual = { namespaceId: laneOf(namespace, key.publicField), policyHash: openPolicyHash(namespace) };
  return { namespace, payload, header: signHeader(key, { ...usual, seq, timestamp: Date.now(), ...fields }, payload) };
}

/** As `signed`, for a pack. */
export function signedPack(t, key, seq, texts, format = 1) {
  const { namespaceId, timestamp } = signed(t, key, seq, "").header;
  const rows = texts.map((text) => ({ payload: Buffer.from(text), cell: new Uint8Array() }));
  const blob = signPack(packOf(rows, format, true), key, { namespaceId, seq, timestamp }, () => randomBytes(32));
  return signed(t, key, seq, blob, { timestamp });
}

const MAKE_EXCERPT = `
import sys
from luxrelay.bus import MsgHeader
from luxrelay.bus.records.excerpt import Excerpt
whole = Excerpt.of_pack(MsgHeader.decode(bytes.fromhex(sys.argv[1])), sys.stdin.buffer.read())
sys.stdout.buffer.write(whole.without(map(int, sys.argv[2:])).encode())`;

/** Returns what a relay keeps of a pack once some of its records are erased. */
export function excerptWithout({ header, payload }, ...indexes) {
  const words = ["-c", MAKE_EXCERPT, Buffer.from(header.bytes).toString("hex"), ...indexes];
  return new Uint8Array(execFileSync(PYTHON, words, { input: payload }));
}

/** Stores messages from `signed` at a relay, and names the `topic` of those that have one. */
export async function put(relay, ...messages) {
  const body = Buffer.concat(messages.map((each) => encodeRecord(each.namespace, each.header, each.payload)));
  const headers = { Authorization: `Bearer ${relay.token}`, "Content-Type": MESSAGES_TYPE };
  headers["Luxrelay-Topic"] = messages
    .map(({ topic = "" }) => encodeURIComponent(topic))
    .filter(Boolean)
    .join();
  const answer = await (await fetch(`${relay.url}/v1/messages`, { method: "POST", headers, body })).json();
  assert.ok(
    answer.receipts?.every(({ stored }) => stored),
    JSON.stringify(answer),
  );
}

/** Returns a message from `signed` as a relay's binary frame. */
export function frameOf({ header, payload }, flags = 1) {
  const prefix = Buffer.alloc(43);
  prefix.writeUInt8(flags);
  prefix.writeUInt16BE(header.bytes.length, 37);
  prefix.writeUInt32BE(payload.length, 39);
  return new Uint8Array(Buffer.concat([prefix, header.bytes, payload])).buffer;
}

export const isLive = (frame) => typeof frame === "string" && JSON.parse(frame).type === "live";

export async function loseAnswer(forward) {
  await (await forward()).arrayBuffer();
  throw new TypeError("fetch failed");
}

export function loseRequest() {
  throw new TypeError("fetch failed");
}
