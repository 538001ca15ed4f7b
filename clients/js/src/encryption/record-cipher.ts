/**
 * Encrypts and decrypts records, each by itself; vectors/encryption/FORMAT.md has the format.
 *
 *     payload: [request line] ‖ marker ‖ key id ‖ HPKE(secret) ‖ n u16 ‖ body
 *     body: AES-GCM(data key n of the secret, 32 zero bytes ‖ length u16 ‖ attributes ‖ payload)
 *
 * One secret serves many records, because HPKE is slow. Their data keys are its AES-CTR stream, so one of them
 * discloses no other. The zero bytes let only one data key open a body.
 */

import { gcmDecrypt, gcmEncrypt } from "#primitives";

import { cellText, fieldsOf } from "../blob/cell.js";
import type { Content } from "../blob/read.js";
import { concat, isZero, startsWith, toHex, utf8, viewOf, withLength } from "../bytes.js";
import { type DecryptionReason, PolicyError } from "../errors.js";
import type { Attributes, MessageOptions } from "../message-options.js";
import type { TopicSecrets } from "./keyring.js";
import { HPKE_BYTES, hpkeDecrypt, hpkeEncrypt, KEY_BYTES, KEY_ID_BYTES, keyId, randomKey } from "./keys.js";
import { isEncrypted, lineBytes, MARKER, namedKey, OVERHEAD_BYTES } from "./marker.js";

const TAG = utf8("lux.record.v1");
const ID_END = MARKER.length + KEY_ID_BYTES;
const NUMBER_AT = ID_END + KEY_BYTES + HPKE_BYTES;
const BODY_AT = NUMBER_AT + 2;
const ZEROS = new Uint8Array(32);
const ATTRIBUTES_AT = ZEROS.length + 2;
const NO_ATTRIBUTES = new Uint8Array(ATTRIBUTES_AT);
/** A cell without id and record key, up to its attributes. */
const EMPTY_CELL = utf8("R\0");
const NUMBERS = 65_536;
/** After this time a sender draws another secret, so that its memory opens few past records. */
const SECRET_MS = 1000;
/** The data keys whose numbers have the same first byte are derived together. */
const KEYS_AT_ONCE = 256;
/** A decryptor keeps so many secrets, and so many blocks of data keys of 8 KiB each. */
const CACHED_MAX = 1024;
const AES_BLOCK_BYTES = 16;

/** A record in its encrypted form. Its options have no attributes. */
export interface Encrypted extends Content {
  readonly dataKey: Uint8Array;
}

/** Why a record does not open, as far as a keyring tells. */
export type Failure = Exclude<DecryptionReason, "no_owner">;

interface SendersSecret {
  readonly key: CryptoKey;
  /** How the payloads begin. */
  readonly start: Uint8Array;
  readonly endsAt: number;
  used: number;
}

function streamKeyOf(secret: Uint8Array): Promise<CryptoKey> {
  return crypto.subtle.importKey("raw", new Uint8Array(secret), "AES-CTR", false, ["encrypt"]);
}

/** Returns some data keys of a secret, one after the other. */
async function dataKeys(secret: CryptoKey, first: number, count: number): Promise<Uint8Array> {
  const counter = new Uint8Array(AES_BLOCK_BYTES);
  viewOf(counter).setUint32(AES_BLOCK_BYTES - 4, (first * KEY_BYTES) / AES_BLOCK_BYTES);
  const mode = { name: "AES-CTR", counter, length: 8 * AES_BLOCK_BYTES };
  return new Uint8Array(await crypto.subtle.encrypt(mode, secret, new Uint8Array(count * KEY_BYTES)));
}

function keyAt(keys: Uint8Array, index: number): Uint8Array {
  return keys.subarray(index * KEY_BYTES, (index + 1) * KEY_BYTES);
}

/** Returns what a body is bound to: topic and sender, and all of its record that relays can read. */
function associatedData(context: Uint8Array, line: Uint8Array, { id, key, deleted }: MessageOptions): Uint8Array {
  return concat(context, Uint8Array.of(line.length), line, utf8(cellText({ id, key, deleted })));
}

/** Encrypts the records of one sender for one public key. */
export class RecordEncryptor {
  readonly #context: Uint8Array;
  #secret: SendersSecret | undefined;

  constructor(
    readonly publicKey: Uint8Array,
    topic: Uint8Array,
    /** Its address. */
    sender: Uint8Array,
  ) {
    this.#context = concat(topic, sender);
  }

  /**
   * Returns up to 65,536 records in their encrypted form. With `keepsLine`, the first line of a request stays outside.
   * Throws `PolicyError` if nothing can be encrypted for the public key.
   */
  async encrypt(records: readonly Content[], keepsLine = false): Promise<Encrypted[]> {
    let secret = this.#secret;
    if (!secret || secret.used + records.length > NUMBERS || performance.now() >= secret.endsAt) {
      secret = this.#secret = await this.#newSecret();
    }
    // Before any wait, or two calls could encrypt with the same data key.
    const first = secret.used;
    secret.used += records.length;
    const { start } = secret;
    const keys = await dataKeys(secret.key, first, records.length);
    const encrypted = records.map(async ({ payload, options = {} }, index): Promise<Encrypted> => {
      const { attributes, ...visible } = options;
      const line = payload.subarray(0, keepsLine ? lineBytes(payload) : 0);
      const tail = attributes && utf8(cellText({ attributes })).subarray(EMPTY_CELL.length);
      const text = concat(tail ? concat(ZEROS, withLength(tail)) : NO_ATTRIBUTES, payload.subarray(line.length));
      const dataKey = keyAt(keys, index);
      const body = await gcmEncrypt(dataKey, associatedData(this.#context, line, visible), text);
      const number = Uint8Array.of((first + index) >> 8, first + index);
      return { payload: concat(line, start, number, body), options: visible, dataKey };
    });
    return Promise.all(encrypted);
  }

  async #newSecret(): Promise<SendersSecret> {
    const secret = randomKey();
    const wrapped = await hpkeEncrypt(this.publicKey, concat(TAG, this.#context), secret);
    if (!wrapped) throw new PolicyError("the public key to encrypt for is no usable X25519 key");
    const start = concat(MARKER, keyId(this.publicKey), wrapped);
    return { key: await streamKeyOf(secret), start, endsAt: performance.now() + SECRET_MS, used: 0 };
  }
}

/** Decrypts the records of one topic with the secrets of one reader. */
export class RecordDecryptor {
  /** Both by the sender's address and the start of a payload. */
  readonly #sendersSecrets = new Map<string, CryptoKey>();
  readonly #blocks = new Map<string, Uint8Array>();

  constructor(private readonly secrets: TopicSecrets) {}

  /** Returns each record of a verified message in clear text, or why it does not open. */
  async decrypt(sender: Uint8Array, records: readonly Content[]): Promise<(Content | Failure)[]> {
    const context = concat(this.secrets.topic, sender);
    const results: Promise<Content | Failure>[] = [];
    let run: { start: Uint8Array; keys: Uint8Array | Failure; publicKey: Uint8Array | undefined } | undefined;
    for (const record of records) {
      const payload = record.payload.subarray(lineBytes(record.payload));
      if (payload.length < OVERHEAD_BYTES || !isEncrypted(record.payload)) {
        results.push(Promise.resolve("damaged"));
        continue;
      }
      if (!run || !startsWith(payload, run.start)) {
        const publicKey = this.secrets.byId.get(namedKey(payload))?.publicKey;
        run = { start: payload.subarray(0, BODY_AT - 1), keys: await this.#block(context, payload), publicKey };
      }
      const { keys, publicKey } = run;
      if (typeof keys === "string") results.push(Promise.resolve(keys));
      else results.push(opened(keyAt(keys, payload[BODY_AT - 1] ?? 0), context, record, publicKey));
    }
    return Promise.all(results);
  }

  /** Returns the data keys among which that of a payload is. */
  async #block(context: Uint8Array, payload: Uint8Array): Promise<Uint8Array | Failure> {
    const { byId, earlier, exclusion } = this.secrets;
    const id = namedKey(payload);
    const topicKey = byId.get(id);
    if (!topicKey) return exclusion ?? (earlier?.includes(id) ? "earlier" : "unknown_key");
    const name = toHex(context) + toHex(payload.subarray(MARKER.length, NUMBER_AT));
    const place = payload[NUMBER_AT] ?? 0;
    const cached = this.#blocks.get(`${name} ${place}`);
    if (cached) return cached;
    let secret = this.#sendersSecrets.get(name);
    if (!secret) {
      const bytes = await hpkeDecrypt(topicKey, concat(TAG, context), payload.subarray(ID_END, NUMBER_AT));
      if (!bytes) return "damaged";
      secret = remembered(this.#sendersSecrets, name, await streamKeyOf(bytes));
    }
    return remembered(this.#blocks, `${name} ${place}`, await dataKeys(secret, place * KEYS_AT_ONCE, KEYS_AT_ONCE));
  }
}

/** Returns a record in clear text, given its data key. `context` is the topic's id and the sender's address. */
export async function opened(
  dataKey: Uint8Array,
  context: Uint8Array,
  record: Content,
  encryptedFor?: Uint8Array,
): Promise<Content | "damaged"> {
  const { payload, options = {} } = record;
  if (Object.keys(options.attributes ?? {}).length) return "damaged";
  const line = payload.subarray(0, lineBytes(payload));
  const body = payload.subarray(line.length + BODY_AT);
  const text = await gcmDecrypt(dataKey, associatedData(context, line, options), body);
  if (!text || text.length < ATTRIBUTES_AT || !isZero(text.subarray(0, ZEROS.length))) return "damaged";
  const end = ATTRIBUTES_AT + viewOf(text).getUint16(ZEROS.length);
  const attributes = end > text.length ? undefined : attributesOf(text.subarray(ATTRIBUTES_AT, end), options);
  if (!attributes) return "damaged";
  const clear = { payload: concat(line, text.subarray(end)), options: { ...options, attributes }, encryptedFor };
  return record.index === undefined ? clear : { ...clear, index: record.index };
}

/** Returns undefined unless the attributes are well-formed, and keep the limits together with the visible fields. */
function attributesOf(tail: Uint8Array, visible: MessageOptions): Attributes | undefined {
  if (!tail.length) return {};
  // Without its first zero byte, a tail would lengthen the record key that the relays have seen.
  if (tail[0]) return undefined;
  const cell = utf8(cellText(visible));
  return fieldsOf(concat(cell.length ? cell : EMPTY_CELL, tail)).attributes;
}

function remembered<T>(table: Map<string, T>, name: string, value: T): T {
  if (table.size >= CACHED_MAX) table.clear();
  table.set(name, value);
  return value;
}
