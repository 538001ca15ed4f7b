/** A proof that somebody has a key, by which a backend binds the key to one of its users. */

import { sha3_256 } from "#primitives";

import { concat, fromHex, toHex, utf8 } from "./bytes.js";
import type { SigningKey } from "./key.js";
import { addressOf, verifySignature } from "./schemes.js";

// Hashed first: a header's signature is over 106 bytes or more, and this input has 54.
const digestOf = (statement: string): Uint8Array =>
  sha3_256(concat(utf8("lux.key-possession.v1\0"), sha3_256(utf8(statement))));

/** Returns a proof that the key's holder makes a statement, such as `ann at example.org`. */
export function proveKey(key: SigningKey, statement: string): string {
  return `${toHex(key.publicField)}.${toHex(key.sign(digestOf(statement)))}`;
}

/** Returns the address of the key that has proved a statement; undefined for a wrong proof. */
export function provenSender(proof: string, statement: string): string | undefined {
  const [, field, signature] = /^((?:[0-9a-f]{2})+)\.((?:[0-9a-f]{2})+)$/.exec(proof) ?? [];
  if (!field || !signature) return undefined;
  return verifySignature(fromHex(signature), digestOf(statement), fromHex(field))
    ? addressOf(fromHex(field))
    : undefined;
}
