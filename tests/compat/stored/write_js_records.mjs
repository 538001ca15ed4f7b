// Leaves js-store/ with a position inside a pack.
const { FIXTURE_JS, LUXRELAY_TOKEN } = process.env;
const { Client, connect } = await import(`${FIXTURE_JS}/index.js`);
const { fileStore } = await import(`${FIXTURE_JS}/node.js`);

const [gateway, count] = process.argv.slice(2);
const client = new Client(connect(gateway, LUXRELAY_TOKEN, { timeoutMs: 60_000 }));
const subscriber = await client.subscribe("/logs/1/app", { store: fileStore("js-store") });
for (let read = 0; read < count; read++) await subscriber.receive();
await subscriber.ack();
await subscriber.close();
await client.close();
