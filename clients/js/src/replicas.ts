/** Storage receipts: the signatures by which relays confirm that they have synced messages. */

import { sha3_256 } from "#primitives";

import { concat, fromHex, toHex, utf8 } from "./bytes.js";
import { ArgumentError } from "./errors.js";
import { array, integer, type JsonObject, object, string } from "./json.js";
import { ED25519, verifySignature } from "./schemes.js";

const REPLICAS_MAX = 16;
const PATH_BYTES = 256;
const BASE58 = "123456789ABCDEFGHJKLMNPQRSTUVWXYZabcdefghijkmnopqrstuvwxyz";
/** What libp2p puts before an Ed25519 key to make a peer id. */
const PEER_ID_PREFIX = "002408011220";

export interface Replication {
  readonly replicas: number;
  /** The peer ids that count; empty for those that the publisher's relay names. */
  readonly trustedRelays: readonly string[];
}

/** Returns the key field in a peer id. Each key has one spelling, so ids compare as text. */
function keyOfPeer(id: unknown): Uint8Array | undefined {
  if (typeof id !== "string" || !/^1[1-9A-HJ-NP-Za-km-z]{51}$/.test(id)) return undefined;
  const number = Array.from(id).reduce((sum, digit) => 58n * sum + BigInt(BASE58.indexOf(digit)), 0n);
  const digits = number.toString(16).padStart(PEER_ID_PREFIX.length + 64, "0");
  return digits.startsWith(PEER_ID_PREFIX) ? concat(Uint8Array.of(ED25519), fromHex(digits.slice(-64))) : undefined;
}

/** What the application has asked for; without a number, the relay's default counts. */
export interface ReplicaOptions {
  readonly replicas: number | undefined;
  readonly trustedRelays: readonly string[];
}

export function replicaOptions(replicas: number | undefined, trusted: readonly string[] = []): ReplicaOptions {
  const least = replicas ?? 1;
  if (!Number.isInteger(least) || least < 1 || least > REPLICAS_MAX) {
    throw new ArgumentError(`replicas must be from 1 to ${REPLICAS_MAX}`);
  }
  const trustedRelays = [...new Set([trusted].flat())];
  const { length } = trustedRelays;
  if (!trustedRelays.every(keyOfPeer) || length > REPLICAS_MAX || (length && length < least)) {
    throw new ArgumentError(`trustedRelays must be ${least} to ${REPLICAS_MAX} different peer ids (12D3KooW...)`);
  }
  return { replicas, trustedRelays };
}

/** Returns the copies that a relay's receipt stands for, given its limits. */
export function defaultReplicas(limits: JsonObject): number {
  const peers = array(limits["replicaRelays"] ?? []);
  return Math.max(1, Math.min(integer(limits["defaultReplicas"] ?? 1), peers.length, REPLICAS_MAX));
}

/** Returns what to demand at a relay with this default; undefined if its word is enough. */
export function replicationOf({ replicas, trustedRelays }: ReplicaOptions, byDefault: number): Replication | undefined {
  replicas ??= Math.min(byDefault, trustedRelays.length || Infinity);
  return replicas > 1 || trustedRelays.length ? { replicas, trustedRelays } : undefined;
}

/** The members of a `publish` frame that ask for replicas. */
export interface ReplicaRequest {
  readonly replicas: number;
  /** Without one, the relay signs nothing. */
  readonly nonce?: string;
  readonly relays?: readonly string[];
  readonly timeoutMs?: number;
}

export function replicaRequest(
  { replicas, trustedRelays }: Replication,
  nonce: Uint8Array,
  waitMs: number,
): ReplicaRequest {
  return { replicas, nonce: toHex(nonce), relays: trustedRelays, timeoutMs: Math.ceil(waitMs) };
}

/** Returns the same as the query of a POST. */
export function replicaQuery({ replicas, nonce, relays = [], timeoutMs = 0 }: ReplicaRequest): string {
  if (!nonce) return `?replicas=${replicas}`;
  return `?replicas=${replicas}&nonce=${nonce}&timeout_ms=${timeoutMs}${relays.length ? `&relays=${relays.join(",")}` : ""}`;
}

/** Returns where a Merkle path leads from a statement; undefined if it has a wrong length. */
function rootOf(statement: Uint8Array, path: Uint8Array): Uint8Array | undefined {
  if (path.length && path.length !== PATH_BYTES) return undefined;
  let node = statement;
  for (let at = 0; at < path.length; at += 32) {
    const pair = [toHex(node), toHex(path.subarray(at, at + 32))].sort();
    node = sha3_256(concat(utf8("lux.relay.storage-proof.v1\0"), fromHex(pair.join(""))));
  }
  return node;
}

/** Returns, for each content id of a batch, the trusted relays that have signed for it and this nonce. */
export function signersOf(
  receipts: unknown,
  nonce: Uint8Array,
  contentIds: readonly string[],
  trusted: readonly string[],
): string[][] {
  const signers = contentIds.map((): string[] => []);
  const unheard = new Set(trusted);
  for (const receipt of array(receipts).map(object)) {
    const relay = string(receipt["relay"]);
    const key = keyOfPeer(relay);
    // Only a relay's first receipt is read, so none counts twice.
    if (!unheard.delete(relay) || !key) continue;
    const places = array(receipt["messages"]).map(Number);
    const ids = places.map((place, index) => (place > (places[index - 1] ?? -1) ? contentIds[place] : undefined));
    if (!ids.every(Boolean)) continue;
    const statement = sha3_256(concat(utf8("lux.relay.storage-receipt.v1\0"), nonce, fromHex(ids.join(""))));
    const root = rootOf(statement, fromHex(string(receipt["path"] ?? "")));
    if (!root || !verifySignature(fromHex(string(receipt["signature"])), root, key)) continue;
    for (const place of places) signers[place]?.push(relay);
  }
  return signers;
}
