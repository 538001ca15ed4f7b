// One TypeScript client of `records`. It runs on the last release too, so it uses only public names.
//
// It reads its job as a line of JSON, prints a line once it is connected, waits for a line, works, and prints its CPU
// time in seconds. Its argument is the package's `dist/node.js`.
import { createHash } from "node:crypto";
import { createInterface } from "node:readline";
import { pathToFileURL } from "node:url";

const DISTINCT_RECORDS = 30_000;

const entry = pathToFileURL(process.argv[2]);
const { Client } = await import(entry);
const { connect } = await import(new URL("index.js", entry));
const lines = createInterface(process.stdin)[Symbol.asyncIterator]();
// Python writes the rate of a shape without one as a word that JSON lacks.
const job = JSON.parse((await lines.next()).value.replace(": Infinity", ": null"));
const topic = `${job.topic}/0`;
const client = new Client(connect(job.relays, job.token));
const payloads = Array.from({ length: DISTINCT_RECORDS }, (_, number) => new TextEncoder().encode(order(number)));
const hasIds = job.options === "key-and-id";

/** Returns a line of JSON of about 130 bytes. */
function order(number) {
  const drawn = createHash("sha256").update(`${number}`).digest();
  return JSON.stringify({
    order: number,
    customer: `c${drawn.readUInt32BE(0) % 100_000}`,
    status: ["new", "paid", "shipped"][drawn[4] % 3],
    cents: drawn.readUInt32BE(8) % 100_000,
    trace: drawn.toString("hex", 16),
    at: 1_800_000_000_000 + number,
  });
}

/** Runs a function when the benchmark says so, and reports its CPU time. */
async function measured(run) {
  console.log("ready");
  await lines.next();
  const began = process.cpuUsage();
  await run();
  const { user, system } = process.cpuUsage(began);
  console.log((user + system) / 1e6);
}

function optionsOf(number) {
  return hasIds ? { key: `c${number % 9973}`, id: `order-${number}` } : undefined;
}

async function send() {
  await client.publish(topic, "first");
  await measured(async () => {
    for (let number = 0; number < job.records; number++) {
      await client.send(topic, payloads[number % DISTINCT_RECORDS], optionsOf(number));
    }
    await client.flush();
  });
}

/** Reads and compares the records, and looks at the fields that they were sent with. */
function read() {
  return measured(async () => {
    let number = -1;
    for await (const { payload, key, id } of await client.subscribe(topic)) {
      const isSame = number < 0 || Buffer.compare(payload, payloads[number % DISTINCT_RECORDS]) === 0;
      if (!isSame || (number >= 0 && hasIds && !(key && id))) {
        throw new Error("a record is missing, changed or out of order");
      }
      if (++number === job.records) break;
    }
  });
}

function work() {
  return measured(async () => {
    const { promise, resolve } = Promise.withResolvers();
    let count = 0;
    const worker = await client.work(topic, () => count++ === job.records && resolve(), { group: "workers" });
    await promise;
    await worker.close();
  });
}

await { send, read, work }[job.role]();
await client.close();
await lines.return();
