// Publish three messages and read on from the last run, without a package.
// Arguments: URL, token file.
import { createHash, createPublicKey, generateKeyPairSync, sign } from "node:crypto";
import { existsSync, readFileSync, writeFileSync } from "node:fs";

const [url, tokenFile] = process.argv.slice(2), topic = "/shop/1/web";
const headers = { Authorization: `Bearer ${readFileSync(tokenFile, "utf8").trim()}`, "Content-Type": "application/json" };
const call = async (path, more = {}) => {
  const answer = await fetch(`${url}/v1/${path}`, { headers, ...more });
  if (!answer.ok) throw new Error(await answer.text());
  return answer;
};
const json = async (path, more) => (await call(path, more)).json();
const sha3 = (...parts) => createHash("sha3-256").update(Buffer.concat(parts)).digest();
const hex = (text) => Buffer.from(text.replace("0x", ""), "hex");
const uint = (value, bytes) => hex(value.toString(16).padStart(2 * bytes, "0"));
const field = (bytes) => Buffer.concat([uint(bytes.length, 2), bytes]);

if (!existsSync("web.pem")) {
  const { privateKey } = generateKeyPairSync("ed25519");
  writeFileSync("web.pem", privateKey.export({ type: "pkcs8", format: "pem" }), { mode: 0o600 });
}
const secret = readFileSync("web.pem");
const key = Buffer.concat([uint(1, 1), createPublicKey(secret).export({ type: "spki", format: "der" }).subarray(-32)]);
const parentId = (await json(`topics?content_topic=${topic}`)).namespaceId;
const policy = hex((await json(`namespaces/${parentId}/policy`)).policyHashes[0]);
const lane = sha3(Buffer.from("lux.ns.derived.v1"), hex(parentId), key).subarray(0, 20);
let seq = BigInt((await json(`namespaces/${lane.toString("hex")}`)).latestSeq);
for (let number = 0; number < 3; number++) {
  const blob = Buffer.from(`order ${number}`);
  const signed = Buffer.concat([hex("0100"), lane, uint(++seq, 8), uint(Date.now(), 8), sha3(blob), uint(blob.length, 4), policy]);
  const header = Buffer.concat([signed, field(key), field(sign(null, sha3(signed), secret)), field(hex("00"))]);
  const messages = [{ header: header.toString("hex"), blob: blob.toString("base64"), parentId }];
  const { receipts } = await json("messages", { method: "POST", body: JSON.stringify({ messages }) });
  if (!receipts[0].stored) throw new Error(receipts[0].reason);
}

if (existsSync("web.position")) headers["Last-Event-ID"] = readFileSync("web.position", "utf8");
const held = await (await call(`events?topic=${topic}&follow=false`)).text();
for (const event of held.trim().split("\n").map((line) => JSON.parse(line))) {
  if (event.type === "message") console.log(`${event.header.seq} ${Buffer.from(event.blob, "base64")}`);
  if (event.id) writeFileSync("web.position", event.id);
}
