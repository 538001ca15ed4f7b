/** All that `loadCiphers` loads. */

export { decodeKeyring, unlock } from "./keyring.js";
export { RecordDecryptor, RecordEncryptor } from "./record-cipher.js";
