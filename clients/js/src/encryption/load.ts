/** Loads the ciphers when a topic first needs them, so that a bundler can keep them out of other pages. */

import { ArgumentError } from "../errors.js";

export type Ciphers = typeof import("./ciphers.js");

let loaded: Ciphers | undefined;

export async function loadCiphers(): Promise<Ciphers> {
  if (!(crypto as Partial<Crypto>).subtle) {
    throw new ArgumentError("an encrypted topic needs WebCrypto, which a page has only with https or on localhost");
  }
  return (loaded ??= await import("./ciphers.js"));
}
