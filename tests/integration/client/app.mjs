// Publish n messages and follow the topic over a restart of the relay. Plain Node; from docs/how-to/write-a-client.md.
import { createHash, generateKeyPairSync, sign } from "node:crypto";
const { GATEWAY, TOKEN } = process.env, [topicName, N] = [process.argv[2], +process.argv[3]];
const sha3 = (...p) => createHash("sha3-256").update(Buffer.concat(p)).digest();
const sleep = (ms) => new Promise((r) => setTimeout(r, ms));
const headers = { Authorization: `Bearer ${TOKEN}`, "Content-Type": "application/json" };
const call = async (path, more = {}) => {
  const answer = await fetch(`http://${GATEWAY}${path}`, { headers, ...more });
  const said = await answer.json();
  if (!answer.ok && !said.receipts) throw new Error(`${said.code}: ${said.detail}`);
  return said;
};
const topic = await call(`/v1/topics?content_topic=${encodeURIComponent(topicName)}`);
const parent = Buffer.from(topic.namespaceId.slice(2), "hex");
const policy = await call(`/v1/namespaces/${topic.namespaceId}/policy`);
const { publicKey, privateKey } = generateKeyPairSync("ed25519");
const key = Buffer.concat([Buffer.from([1]), publicKey.export({ type: "spki", format: "der" }).subarray(-32)]);
const lane = sha3(Buffer.from("lux.ns.derived.v1"), parent, key).subarray(0, 20);
const field = (b) => Buffer.concat([Buffer.from([b.length >> 8, b.length & 255]), b]);
function message(seq, text) {
  const blob = Buffer.from(text), s = Buffer.alloc(106);
  s[0] = 1; lane.copy(s, 2);
  s.writeBigUInt64BE(BigInt(seq), 22); s.writeBigUInt64BE(BigInt(Date.now()), 30);
  sha3(blob).copy(s, 38); s.writeUInt32BE(blob.length, 70);
  Buffer.from(policy.policyHashes[0].slice(2), "hex").copy(s, 74);
  const header = Buffer.concat([s, field(key), field(sign(null, sha3(s), privateKey)), field(Buffer.from([0]))]);
  return { header: header.toString("hex"), blob: blob.toString("base64"), parentId: topic.namespaceId };
}
const got = []; let positions, closing = false, connects = 0;
(async function follow() {
  while (!closing) {
    await new Promise((done) => {
      const ws = new WebSocket(`ws://${GATEWAY}/v1/stream`, ["luxrelay.v1", `luxrelay.token.${TOKEN}`]);
      ws.onopen = () => { connects++; ws.send(JSON.stringify({ type: "subscribe", namespaces: [topic.namespaceId], ...(positions ? { positions } : { after: "latest" }) })); };
      ws.onclose = done;
      ws.onmessage = (e) => {
        const m = JSON.parse(e.data);
        if (m.type === "subscribed" || m.type === "live") positions = { ...m.positions, ...positions };
        if (m.type === "gap") positions[m.namespaceId] = m.last;
        if (m.type === "error") throw new Error(m.problem.detail);
        if (m.type !== "message") return;
        positions[m.header.namespaceId] = m.header.seq;
        if (m.header.namespaceId === "0x" + lane.toString("hex")) got.push(m.header.seq);
      };
    });
    await sleep(50);
  }
})();
while (!positions) await sleep(10);
for (let n = 1; n <= N; n++) {
  let m = message(n, `tick ${n}`);
  for (;;) {
    try { const { receipts } = await call("/v1/messages", { method: "POST", body: JSON.stringify({ messages: [m] }) });
      if (receipts[0].stored) break; m = message(n, `tick ${n}`); } catch { /* away: the same bytes again */ }
    await sleep(50);
  }
  if (n === N / 2) { console.log("half"); await new Promise((go) => process.stdin.once("data", go)); }
}
while (got.at(-1) !== N) await sleep(10);
closing = true;
console.log(JSON.stringify({ connects, got }));
process.exit(0);
