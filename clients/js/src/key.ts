/** A sender's key. */

import { signerOf } from "#primitives";

import { concat } from "./bytes.js";
import { ArgumentError } from "./errors.js";
import { addressOf, ED25519 } from "./schemes.js";

/** An Ed25519 key. Each key has its own lane in a topic. */
export class SigningKey {
  /** The scheme byte and the public key, as in a header. */
  readonly publicField: Uint8Array;
  /** What subscribers see as `message.sender`. */
  readonly address: string;
  readonly #seed: Uint8Array;
  readonly #signer: ReturnType<typeof signerOf>;

  /** Takes the secret seed of 32 bytes. */
  constructor(seed: Uint8Array) {
    if (!(seed instanceof Uint8Array) || seed.length !== 32) {
      throw new ArgumentError("a seed is a Uint8Array of 32 bytes");
    }
    this.#seed = new Uint8Array(seed);
    this.#signer = signerOf(this.#seed);
    this.publicField = concat(Uint8Array.of(ED25519), this.#signer.publicKey);
    this.address = addressOf(this.publicField);
  }

  static generate(): SigningKey {
    return new SigningKey(crypto.getRandomValues(new Uint8Array(32)));
  }

  /** Returns a copy of the secret. */
  exportSeed(): Uint8Array {
    return this.#seed.slice();
  }

  sign(hash: Uint8Array): Uint8Array {
    return this.#signer.sign(hash);
  }
}
