/**
 * The encryption of replies. A request to an encrypted topic begins with a public key of its caller, and the reply is
 * encrypted for that key. So the topic of the replies needs no policy, and a caller need not be a reader.
 */

import { fromHex, toHex } from "../bytes.js";
import { hpkeEncrypt, keyId, randomKey, secretKeyOf } from "../encryption/keys.js";
import { RecordDecryptor, RecordEncryptor } from "../encryption/record-cipher.js";
import { topicNamespace } from "../namespace.js";

/** The key of one call. */
export interface ReplyKey {
  readonly publicKey: Uint8Array;
  /** Returns the clear text of a responder's reply; undefined unless that was encrypted for this key. */
  decrypt(responder: string, body: Uint8Array): Promise<Uint8Array | undefined>;
}

export async function newReplyKey(service: string): Promise<ReplyKey> {
  const secret = await secretKeyOf(randomKey());
  const byId = new Map([[toHex(keyId(secret.publicKey)), secret]]);
  const decryptor = new RecordDecryptor({ topic: fromHex(topicNamespace(service)), byId });
  return {
    publicKey: secret.publicKey,
    async decrypt(responder, payload) {
      const [found] = await decryptor.decrypt(fromHex(responder), [{ payload }]);
      return typeof found === "object" ? found.payload : undefined;
    },
  };
}

/** Returns whether a reply can be encrypted for what a request gives as its key. */
export async function isUsable(publicKey: Uint8Array): Promise<boolean> {
  return !!(await hpkeEncrypt(publicKey, new Uint8Array(), new Uint8Array()));
}

export async function encryptReply(
  publicKey: Uint8Array,
  service: string,
  responder: string,
  payload: Uint8Array,
): Promise<Uint8Array> {
  const encryptor = new RecordEncryptor(publicKey, fromHex(topicNamespace(service)), fromHex(responder));
  const [reply] = await encryptor.encrypt([{ payload }]);
  return (reply as { payload: Uint8Array }).payload;
}
