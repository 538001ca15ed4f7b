/** A worker's error text at an encrypted topic, which only the readers of its job can read. */

import { concat, fromHex, utf8 } from "../bytes.js";
import { hpkeEncrypt, keyId } from "./keys.js";

const PREFIX = "encrypted:";
/** With more, the encrypted text would exceed the 200 characters that relays take. */
const TEXT_BYTES_MAX = 85;

/** Returns what a worker reports of a job in place of a text, which is cut to fit. The ids are in hex. */
export async function encryptError(publicKey: Uint8Array, topic: string, jobId: string, text: string): Promise<string> {
  const cut = new Uint8Array(TEXT_BYTES_MAX);
  const { written } = new TextEncoder().encodeInto(text, cut);
  const info = concat(utf8("lux.error.v1"), fromHex(topic + jobId));
  const data = await hpkeEncrypt(publicKey, info, cut.subarray(0, written));
  return data ? PREFIX + concat(keyId(publicKey), data).toBase64() : "";
}
