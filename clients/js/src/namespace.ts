/** Namespace ids of topics and lanes (LP-6410), as 40 hex digits. */

import { sha3_256 } from "#primitives";

import { concat, fromHex, toHex, utf8 } from "./bytes.js";
import { ArgumentError } from "./errors.js";

const TOPIC_BYTES_MAX = 4096;
/** The longest name that a relay learns, and the longest pattern. */
export const NAME_BYTES_MAX = 512;

export interface Topic {
  readonly name: string;
  readonly namespace: string;
}

function derive(tag: string, ...parts: Uint8Array[]): string {
  return toHex(sha3_256(concat(utf8(tag), ...parts)).subarray(0, 20));
}

export function isName(text: unknown, bytesMax: number): text is string {
  return typeof text === "string" && !!text && !/\p{Surrogate}/u.test(text) && utf8(text).length <= bytesMax;
}

/** Returns the namespace of a content topic such as `/chat/1/room`. */
export function topicNamespace(topic: string): string {
  if (!isName(topic, TOPIC_BYTES_MAX)) {
    throw new ArgumentError(`a topic is text of 1 to ${TOPIC_BYTES_MAX} bytes, such as "/chat/1/room"`);
  }
  return derive("lux.topic.v1", utf8(topic));
}

export function topicOf(name: string): Topic {
  return { name, namespace: topicNamespace(name) };
}

/** Returns the lane of a sender's key field in a namespace. */
export function laneOf(namespace: string, senderKey: Uint8Array): string {
  return derive("lux.ns.derived.v1", fromHex(namespace), senderKey);
}

/** Returns the hash of the policy that holds where nobody has signed another. */
export function openPolicyHash(namespace: string): string {
  // PolicyV1 with the namespace as its owner and every other field at its default.
  const policy = `0001010014${namespace}00000000000000006400000000001000000000012c000001000000`;
  return toHex(sha3_256(fromHex(policy)));
}
