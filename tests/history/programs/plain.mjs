// The TypeScript client as a publisher that is given its relays and its token, and no option.
import { randomBytes } from "node:crypto";
import { existsSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";

import { Client, connect, PublishError } from "../../../clients/js/dist/index.js";
import { described, settings, tell } from "./common.mjs";

const { name, run, topic, relays, token, stop } = settings;
const client = new Client(connect(relays, token));
for (let number = 1; !existsSync(stop); number++) {
  const payload = `${name}.${run}.${number} ${randomBytes(number % 10 ? 10 : 30_000).toString("hex")}`;
  tell("sent", described(payload));
  try {
    await client.publish(topic, payload);
    tell("acknowledged", described(payload));
  } catch (error) {
    if (!(error instanceof PublishError)) throw error;
    tell("error", { text: error.message.slice(0, 300) });
  }
  await sleep(100);
}
await client.close();
