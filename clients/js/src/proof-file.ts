/** The file that `luxrelay verify` checks; docs/reference/archive.md describes it. */

import { unwrap } from "./blob/envelope.js";
import { concat, toHex, utf8 } from "./bytes.js";
import { ArgumentError } from "./errors.js";
import { commitsTo, type Header } from "./header.js";
import type { JsonObject } from "./json.js";

/** Returns `Receipt.proof`. It keeps only the envelope of `blob`, so that kept receipts keep no payloads. */
export function prover(
  header: Header,
  blob: Uint8Array,
  members: { topic: string; boundNetwork: string | null; storage: JsonObject | undefined },
): (payload: Uint8Array | string | null) => string {
  const envelope = Uint8Array.from(blob.subarray(0, blob.length - unwrap(blob)[0].length));
  return (payload) => {
    const whole = payload === null ? null : concat(envelope, typeof payload === "string" ? utf8(payload) : payload);
    if (whole && !commitsTo(header, whole)) throw new ArgumentError("this is not the payload that was published");
    const message = { header: `0x${toHex(header.bytes)}`, blob: whole && `0x${toHex(whole)}` };
    return JSON.stringify({ format: "luxrelay-proof/2", ...message, ...members });
  };
}
