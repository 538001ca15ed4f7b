// The TypeScript client as a publisher with two replicas, to one topic or to new ones in each round,
// as a subscriber with a saved position, as a worker, or as a reader of history.
import { randomBytes } from "node:crypto";
import { existsSync, openSync, readFileSync, readSync, writeFileSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";

import { Client, connect, PublishError, SigningKey } from "../../../clients/js/dist/index.js";
import { Client as ServerClient, fileStore } from "../../../clients/js/dist/node.js";
import { described, settings, sha256, tell } from "./common.mjs";

const { name, run, role, topic, pattern, batch, relays, token, files, stop } = settings;
if (process.env.HISTORY_CLOCK) {
  const [now, file, shift] = [Date.now, openSync(process.env.HISTORY_CLOCK), Buffer.alloc(8)];
  Date.now = () => readSync(file, shift, 0, 8, 0) && now() + Number(shift.readBigInt64LE());
}
const connection = () => connect(relays, token, { connectMs: 120_000 });
const options = { relay: connection(), store: fileStore(files) };

async function publish() {
  // The key outlives the files, so that a client which loses them may sign a sequence twice.
  const key = new SigningKey(new Uint8Array(sha256(name)));
  const client = new Client(options.relay, { store: options.store, key, replicas: 2 });
  await client.flush(topic);
  for (let number = 0; !existsSync(stop); await sleep(1000 * (settings.pause_s ?? 0.15) * batch)) {
    const payloads = Array.from({ length: batch }, () => {
      const size = ++number % 20 ? 20 : 70_000; // the larger travel apart from their headers
      return Buffer.concat([Buffer.from(`${name}.${run}.${number} `), randomBytes(size)]);
    });
    for (const payload of payloads) tell("sent", described(payload));
    try {
      for (const payload of payloads.slice(0, -1)) await client.send(topic, payload);
      await client.publish(topic, payloads.at(-1));
      await client.flush();
      for (const payload of payloads) tell("acknowledged", described(payload));
    } catch (error) {
      if (!(error instanceof PublishError)) throw error;
      tell("error", { text: error.message.slice(0, 300) });
    }
  }
  await client.close();
}

async function visit() {
  const done = `${settings.home}/done`;
  tell("opened");
  for (let number = 0; !existsSync(stop); await sleep(20)) {
    const round = readFileSync(settings.round, "utf8");
    if (round === (existsSync(done) ? readFileSync(done, "utf8") : "0")) continue;
    const client = new Client(options.relay, { store: options.store, replicas: 2 });
    const publishTo = async (_, index) => {
      const payload = `${name}.${run}.${++number} `;
      const fields = { ...described(payload), topic: `${settings.prefix}page-${round}-${index}` };
      tell("sent", fields);
      try {
        await client.publish(fields.topic, payload);
        tell("acknowledged", fields);
      } catch (error) {
        if (!(error instanceof PublishError)) throw error;
        tell("error", { text: error.message.slice(0, 300) });
      }
    };
    await Promise.all(Array.from({ length: settings.topics }, publishTo));
    await client.close();
    writeFileSync(done, round);
  }
}

async function subscribe() {
  const onEvent = ({ type, ...fields }) => {
    if (["gap", "dropped", "withheld"].includes(type)) tell(type, fields);
    if (type === "beyond" && fields.anew) tell("rewound", { lane: fields.lane, to: fields.held });
  };
  const subscriber = await new Client(options.relay).subscribe(pattern ? { pattern } : topic, { store: options.store, onEvent });
  tell("opened");
  for await (const { header, payload, late, index } of subscriber) {
    const { namespaceId: lane, seq, contentId: id, timestamp: stamp } = header;
    tell("delivered", { ...described(payload), lane, seq, index, late, id, stamp });
  }
}

async function work() {
  const member = await new ServerClient(options.relay).subscribe(topic, { group: settings.group, maxInFlight: 4 });
  tell("opened");
  for await (const job of member) {
    tell("finished", described(job.payload));
    job.ack().catch((error) => tell("error", { text: error.message.slice(0, 300) }));
  }
}

async function ask(client, question) {
  const { room, limit, before } = settings;
  if (question === "last") {
    const [reader, messages] = [await client.subscribe(room, { start: { last: limit } }), []];
    for await (const message of reader) if (messages.push(message) === limit) break;
    await reader.close();
    return { messages, more: null };
  }
  const page = await client.history(question === "busy" ? topic : room, { limit, ...(question === "oldest" && { before }) });
  if (page.unavailable.length || page.incomplete) throw new Error("the page says that it is incomplete");
  return { messages: page.messages, more: page.cursor !== undefined };
}

// The same as historian.py.
async function read() {
  const kept = new Client(options.relay);
  for (let number = 0; ; await sleep(1000)) {
    const [question, isNew] = [["newest", "oldest", "last", "busy"][number % 4], number % 8 >= 4];
    const client = isNew ? new Client(connection()) : kept;
    tell("asked", { question, new_client: isNew });
    try {
      const { messages, more } = await ask(client, question);
      const words = messages.map(({ payload }) => described(payload).word);
      tell("read", { question, words, more, stamp: messages[0]?.header.timestamp });
      number++;
    } catch (error) {
      tell("error", { text: error.message.slice(0, 300) });
    }
    if (isNew) await client.close();
  }
}

await { publish, visit, subscribe, work, read }[role]();
