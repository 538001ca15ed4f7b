// The same as packer.py, without the worker.
import { existsSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";

import { Client, connect, PublishError } from "../../../clients/js/dist/index.js";
import { fileStore } from "../../../clients/js/dist/node.js";
import { settings, tell } from "./common.mjs";

const { name, run, pack, topic, relays, token, files, stop } = settings;
const relay = connect(relays, token, { connectMs: 120_000 });
const store = fileStore(files);

if (pack) {
  const client = new Client(relay, { store, pack, replicas: 2 });
  await client.flush(topic);
  for (let [round, number] = [0, 0]; !existsSync(stop); await sleep(500)) {
    const length = ++round % 30 === 10 ? 800 : [30, 1][round % 2];
    const words = Array.from({ length }, () => `${name}.${run}.${++number}`);
    tell("sending");
    try {
      await Promise.all(words.map((word) => client.send(topic, word.padEnd(100))));
      await client.flush();
      tell("acknowledged", { words });
    } catch (error) {
      if (!(error instanceof PublishError)) throw error;
      tell("error", { text: error.message.slice(0, 300) });
    }
  }
  await client.close();
} else {
  const subscriber = await new Client(relay).subscribe(topic, { store });
  tell("opened");
  for await (const { text, header, index, packed, late } of subscriber) {
    const { contentId: id, namespaceId: lane, seq } = header;
    const dwells = index === 10;
    tell("record", { word: text.trim(), id, pack: packed ? `${lane}.${seq}` : "", late, dwells });
    if (dwells) await sleep(100);
  }
}
