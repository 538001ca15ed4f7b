// Leaves js-store/ as the release's TypeScript client does: a key, a position after three of six
// jobs, and a lane with one stored message and one whose request was lost.
const { FIXTURE_JS, FIXTURE_CLOCK_SHIFT_NS, LUXRELAY_TOKEN } = process.env;
const { Client, connect } = await import(`${FIXTURE_JS}/index.js`);
const { fileStore } = await import(`${FIXTURE_JS}/node.js`);

const store = fileStore("js-store");
let onLost;
const lost = new Promise((resolve) => (onLost = resolve));
let lose = false;
const relay = connect(process.argv[2], LUXRELAY_TOKEN, {
  timeoutMs: 60_000,
  fetch(url, init) {
    if (!lose || !init.body) return fetch(url, init);
    onLost();
    throw new TypeError("the request is lost");
  },
});

const subscriber = await new Client(relay).subscribe("/jobs/1/work", { store });
for (let count = 0; count < 3; count++) await subscriber.receive();
await subscriber.ack();
await subscriber.close();

const clock = () => Date.now() + Number(FIXTURE_CLOCK_SHIFT_NS) / 1e6;
const client = new Client(relay, { store, clock, onWarning() {} });
await client.publish("/chat/1/room", "stored");
lose = true;
await client.send("/chat/1/room", "pending");
await lost;
await client.close({ flush: false }).catch(() => undefined);
