/** The file that `luxrelay verify` checks; docs/reference/archive.md describes it. */

import { sha3_256 } from "#primitives";

import { unwrap } from "./blob/envelope.js";
import { concat, equal, toHex, utf8 } from "./bytes.js";
import { dataKeyOf } from "./encryption/sending.js";
import type { Entry } from "./entry.js";
import { ArgumentError } from "./errors.js";
import { commitsTo, type Header } from "./header.js";
import type { JsonObject } from "./json.js";

export type Prover = (payload: Uint8Array | string | null, options?: { disclose?: boolean }) => string;

/** Returns `Receipt.proof`. It keeps no payload, so that receipts stay small; only a ciphertext cannot be made again. */
export function prover(
  header: Header,
  { payload: signed, clear }: Pick<Entry, "payload" | "clear">,
  members: { topic: string; boundNetwork: string | null; storage: JsonObject | undefined },
): Prover {
  const blob = clear ?? signed;
  const encrypted = clear && { blob: signed, clearHash: sha3_256(clear) };
  const envelope = Uint8Array.from(blob.subarray(0, blob.length - unwrap(blob)[0].length));
  return (payload, { disclose = false } = {}) => {
    const whole = payload === null ? null : concat(envelope, typeof payload === "string" ? utf8(payload) : payload);
    if (whole && !(encrypted ? equal(sha3_256(whole), encrypted.clearHash) : commitsTo(header, whole))) {
      throw new ArgumentError("this is not the payload that was published");
    }
    if (disclose && !whole) throw new ArgumentError("a proof without the payload discloses nothing");
    const dataKey = disclose && encrypted && dataKeyOf(encrypted.blob);
    const message = {
      header: `0x${toHex(header.bytes)}`,
      blob: whole && `0x${toHex(encrypted?.blob ?? whole)}`,
      ...(dataKey && { dataKey: `0x${toHex(dataKey)}` }),
    };
    return JSON.stringify({ format: "luxrelay-proof/2", ...message, ...members });
  };
}
