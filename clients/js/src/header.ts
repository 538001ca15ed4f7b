/** The message header of LP-6411. */

import { sha3_256 } from "#primitives";

import { concat, equal, fromHex, isZero, toHex, utf8, viewOf, withLength } from "./bytes.js";
import { RemoteError } from "./errors.js";
import type { SigningKey } from "./key.js";
import { SCHEMES, verifySignatureAsync } from "./schemes.js";

export const PAYLOAD_BYTES_MAX = 2 * 1024 * 1024;
const HEADER_BYTES_MAX = 8192;
const FEE_BYTES_MAX = 1024;
const PREIMAGE_BYTES = 106;
const SIDECAR_BYTES = 40;
const FLAG_SIDECAR = 0x01;
const FLAG_KZG = 2;
const SCHEME_FLAGS = 0x0c;
const RESERVED_FLAGS = 0xf0;
const NO_FEE = Uint8Array.of(0);

/** A well-formed header. Ids and hashes are lower-case hex without `0x`. */
export interface Header {
  /** The header exactly as it was signed. */
  readonly bytes: Uint8Array;
  /** The sender's lane, or the topic's own namespace. */
  readonly namespaceId: string;
  readonly seq: number;
  /** The sender's clock, Unix milliseconds. */
  readonly timestamp: number;
  readonly blobCommitment: string;
  readonly blobLen: number;
  readonly policyHash: string;
  readonly senderPubKey: Uint8Array;
  readonly signature: Uint8Array;
  readonly feeProof: Uint8Array;
  /** Commitment and epoch of a TFHE sidecar; empty without one. */
  readonly sidecarRef: Uint8Array;
  /** Identifies the signed content and its signer. */
  readonly contentId: string;
}

function demand(valid: boolean, fault: string): asserts valid {
  if (!valid) throw new RemoteError(`a malformed header: ${fault}`);
}

/** Parses a header and applies every structural rule of LP-6411 §3.1. Does not verify it. */
export function decodeHeader(bytes: Uint8Array): Header {
  demand(bytes.length > PREIMAGE_BYTES && bytes.length <= HEADER_BYTES_MAX, `${bytes.length} bytes`);
  const view = viewOf(bytes);
  let offset = PREIMAGE_BYTES;
  const field = (): Uint8Array => {
    const start = offset + 2;
    offset = start <= bytes.length ? start + view.getUint16(offset) : Infinity;
    demand(offset <= bytes.length, "it is truncated");
    return bytes.subarray(start, offset);
  };
  const [senderPubKey, signature, feeProof] = [field(), field(), field()];
  const sidecarRef = bytes.subarray(offset);
  const flags = view.getUint8(1);
  const scheme = SCHEMES.get(senderPubKey[0]);
  const commitment = bytes.subarray(38, 70);
  const blobLen = view.getUint32(70);

  demand(bytes[0] === 1 && !(flags & RESERVED_FLAGS), "unknown version or flags");
  demand(!isZero(bytes.subarray(2, 22)) && !isZero(bytes.subarray(22, 30)), "namespace or sequence 0");
  demand(blobLen <= PAYLOAD_BYTES_MAX, "the payload exceeds 2 MiB");
  demand(
    blobLen ? !isZero(commitment) : isZero(commitment) || equal(commitment, sha3_256(new Uint8Array())),
    "the commitment does not fit the payload's length",
  );
  demand(
    scheme?.keyBytes === senderPubKey.length &&
      scheme.signatureBytes === signature.length &&
      scheme.flags === (flags & SCHEME_FLAGS),
    "key, signature and flags are not those of one scheme",
  );
  demand(feeProof[0] ? feeProof.length <= FEE_BYTES_MAX : feeProof.length === 1, "invalid fee proof");
  demand(sidecarRef.length === (flags & FLAG_SIDECAR ? SIDECAR_BYTES : 0), "wrong length after the fee proof");

  return {
    bytes,
    namespaceId: toHex(bytes.subarray(2, 22)),
    seq: Number(view.getBigUint64(22)),
    timestamp: Number(view.getBigUint64(30)),
    blobCommitment: toHex(commitment),
    blobLen,
    policyHash: toHex(bytes.subarray(74, PREIMAGE_BYTES)),
    senderPubKey,
    signature,
    feeProof,
    sidecarRef,
    contentId: toHex(sha3_256(concat(sha3_256(bytes.subarray(0, PREIMAGE_BYTES)), senderPubKey))),
  };
}

function signedHash(
  header: Pick<Header, "bytes" | "senderPubKey" | "feeProof" | "sidecarRef">,
  boundNetwork: string,
): Uint8Array {
  const preimage = header.bytes.subarray(0, PREIMAGE_BYTES);
  if (!boundNetwork) return sha3_256(preimage);
  const network = utf8(boundNetwork);
  const prefix = concat(utf8("lux.header.bound.v1"), Uint8Array.of(network.length), network);
  const unsigned = concat(withLength(header.senderPubKey), sha3_256(header.feeProof), header.sidecarRef);
  return sha3_256(concat(prefix, preimage, unsigned));
}

/** Verifies the signature. `boundNetwork` is the network's name if it uses bound signatures. */
export function verifyHeader(header: Header, boundNetwork = ""): Promise<boolean> {
  return verifySignatureAsync(header.signature, signedHash(header, boundNetwork), header.senderPubKey);
}

/** Returns whether the payload has a KZG commitment, which this client cannot verify. */
export function isUnverifiable(header: Header): boolean {
  return header.blobLen > 0 && !!(viewOf(header.bytes).getUint8(1) & FLAG_KZG);
}

/** Returns whether the header commits to this payload. */
export function commitsTo(header: Header, payload: Uint8Array): boolean {
  return payload.length === header.blobLen && (!payload.length || toHex(sha3_256(payload)) === header.blobCommitment);
}

export function signHeader(
  key: SigningKey,
  fields: Pick<Header, "namespaceId" | "seq" | "timestamp" | "policyHash">,
  payload: Uint8Array,
  boundNetwork = "",
): Header {
  const bytes = new Uint8Array(PREIMAGE_BYTES);
  const view = viewOf(bytes);
  view.setUint8(0, 1);
  bytes.set(fromHex(fields.namespaceId), 2);
  view.setBigUint64(22, BigInt(fields.seq));
  view.setBigUint64(30, BigInt(fields.timestamp));
  if (payload.length) bytes.set(sha3_256(payload), 38);
  view.setUint32(70, payload.length);
  bytes.set(fromHex(fields.policyHash), 74);
  const unsigned = { bytes, senderPubKey: key.publicField, feeProof: NO_FEE, sidecarRef: new Uint8Array() };
  const signature = key.sign(signedHash(unsigned, boundNetwork));
  return decodeHeader(concat(bytes, withLength(key.publicField), withLength(signature), withLength(NO_FEE)));
}
