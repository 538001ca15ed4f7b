// The same as packer.py, without the worker.
import { existsSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";

import { connect, PublishError, Publisher, Subscriber } from "../../../clients/js/dist/index.js";
import { fileStore } from "../../../clients/js/dist/node.js";
import { settings, tell } from "./common.mjs";

const { name, run, pack, topic, relays, token, files, stop } = settings;
const options = { relay: connect(relays, token, { connectMs: 120_000 }), store: fileStore(files) };

if (pack) {
  const publisher = await Publisher.open(topic, { ...options, pack, replicas: 2 });
  for (let [round, number] = [0, 0]; !existsSync(stop); await sleep(500)) {
    const words = Array.from({ length: [1, 30, 800][round++ % 3] }, () => `${name}.${run}.${++number}`);
    tell("sending");
    try {
      await Promise.all(words.map((word) => publisher.send(word.padEnd(100))));
      await publisher.flush();
      tell("acknowledged", { words });
    } catch (error) {
      if (!(error instanceof PublishError)) throw error;
      tell("error", { text: error.message.slice(0, 300) });
    }
  }
  await publisher.close();
} else {
  const subscriber = await Subscriber.open(topic, options);
  tell("opened");
  for await (const { records, late } of subscriber) {
    tell("records", { words: records.map(({ text }) => text.trim()), late });
  }
}
