// Starts the relays that all tests share, and runs the tests; arguments go to `node --test`.
import { spawn } from "node:child_process";
import { randomBytes } from "node:crypto";
import { once } from "node:events";
import { mkdtempSync, readdirSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";

import { startRelay } from "../test/dev-relay.js";

const folder = mkdtempSync(join(tmpdir(), "luxrelay-js-"));
const children = [];
const jwtKey = randomBytes(32).toString("hex");
writeFileSync(join(folder, "jwt.key"), jwtKey, { mode: 0o600 });

const start = (name, settings) => startRelay(folder, name, settings, children);

try {
  // The tests of forgetting move their clocks by days.
  const common = { GATEWAY_GAP_WAIT_MS: 20, NODE_NETWORK_ID: "0a0b", STORE_TTL_MS: 86_400_000 };
  // A and B are not peers, so to a client of one, the other is behind or has lost its store.
  const [a, b, strict] = await Promise.all([
    start("a", {
      ...common,
      GATEWAY_JWT_ISSUER: "backend",
      GATEWAY_JWT_AUDIENCE: "relays",
      GATEWAY_JWT_ALGORITHM: "HS256",
      GATEWAY_JWT_KEY_FILE: join(folder, "jwt.key"),
    }),
    start("b", common),
    start("strict", {
      NODE_NETWORK: "closed",
      NODE_SIGNING: "bound",
      GATEWAY_ANONYMOUS: "nobody",
      GATEWAY_BODY_BYTES_MAX: 8192,
      GATEWAY_PUBLISH_ITEMS_MAX: 16,
      LIMITS_SENDER_MESSAGES_PER_S: 20,
      LIMITS_BURST_S: 1,
    }),
  ]);
  const all = readdirSync("test").flatMap((name) => (name.endsWith(".test.js") ? `test/${name}` : []));
  const chosen = process.argv.length > 2 ? process.argv.slice(2) : all;
  const env = { ...process.env, XDG_STATE_HOME: folder, TEST_RELAYS: JSON.stringify({ a, b, strict, jwtKey }) };
  const options = ["--test", "--test-reporter=spec", "--test-timeout=180000", "--test-concurrency=4"];
  [process.exitCode] = await once(spawn(process.execPath, [...options, ...chosen], { env, stdio: "inherit" }), "exit");
  process.exitCode ??= 1;
} finally {
  const running = children.filter((child) => child.kill("SIGKILL"));
  await Promise.all(running.map((child) => once(child, "exit")));
  rmSync(folder, { recursive: true });
}
