// The idle clients of crowd.py. It does the step that each line of its input names, and then prints its counts.
import { createHmac } from "node:crypto";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";

import { WebSocket } from "../../clients/js/node_modules/ws/wrapper.mjs";
import { Client, connect } from "../../clients/js/dist/index.js";

const { relays, secret, clients } = JSON.parse(process.argv[2]);
const [ROOMS, ROOMS_EACH, JOINING_MAX, WAIT_MS] = [50, 5, 25, 120_000];
const counts = { requests: 0, sockets: 0, closed: 0, frames: 0, events: 0, messages: 0 };
const room = (number) => `/bench/1/room-${number % ROOMS}`;
let [joined, lines] = [0, 0];

// With the option `webSocket` a client would give its first stream a socket of its own, so this counts in the library.
const [send, known] = [WebSocket.prototype.send, new WeakSet()];
WebSocket.prototype.send = function (...data) {
  counts.frames++;
  if (!known.has(this)) {
    known.add(this.once("close", () => counts.closed++));
    counts.sockets++;
  }
  return send.apply(this, data);
};

function client(number) {
  const claims = { iss: "bench", aud: "bench", sub: `user-${number}`, exp: Math.round(Date.now() / 1000) + 3000 };
  const parts = [{ alg: "HS256" }, { ...claims, scope: "read publish", topic_prefixes: ["/bench/"] }];
  const signed = parts.map((each) => Buffer.from(JSON.stringify(each)).toString("base64url")).join(".");
  const token = `${signed}.${createHmac("sha256", secret).update(signed).digest("base64url")}`;
  const listed = relays.map((_, place) => relays[(number + place) % relays.length]);
  const counted = (url, init) => (counts.requests++, fetch(url, init));
  return new Client(connect(listed, token, { connectMs: WAIT_MS, fetch: counted }));
}

async function follow(reader, topic) {
  const onEvent = ({ type }) => (counts.events += type !== "live");
  const messages = await reader.subscribe(topic, { start: { last: 50 }, onEvent });
  void (async () => {
    while (await messages.receive()) counts.messages++;
  })();
}

const writer = client(clients);
const steps = {
  count() {},
  async publish() {
    for (let number = 0; number < ROOMS; number++) await writer.publish(room(number), "hello");
    lines++;
  },
  async join() {
    const some = async () => {
      while (joined < clients) {
        const [number, reader] = [joined, client(joined++)];
        await Promise.all(Array.from({ length: ROOMS_EACH }, (_, index) => follow(reader, room(number + index))));
      }
    };
    await Promise.all(Array.from({ length: JOINING_MAX }, some));
  },
};

for await (const name of createInterface(process.stdin)) {
  await steps[name]();
  const [due, deadline] = [lines * joined * ROOMS_EACH, performance.now() + WAIT_MS];
  while (counts.messages < due) {
    if (performance.now() > deadline) throw new Error(`${counts.messages} of ${due} messages have arrived`);
    await sleep(100);
  }
  console.log(JSON.stringify(counts));
}
process.exit();
