// Joins a group at its latest job, so that the state folder has the worker's record of that group.
const { FIXTURE_JS, LUXRELAY_TOKEN } = process.env;
const { connect } = await import(`${FIXTURE_JS}/index.js`);
const { Client } = await import(`${FIXTURE_JS}/node.js`);

const client = new Client(connect(process.argv[2], LUXRELAY_TOKEN, { timeoutMs: 60_000 }));
const member = await client.subscribe("/jobs/1/work", { group: "node", start: "latest" });
await member.close();
await client.close();
