/**
 * Patterns of topic names. There is no I/O here.
 *
 * A relay says which topic a message is of. That needs no trust: the name must match a pattern, and
 * the signed lane must be one of the name's hash.
 */

import { ArgumentError, logWarning, RemoteError } from "./errors.js";
import { isName, NAME_BYTES_MAX, type Topic, topicOf } from "./namespace.js";

const PATTERNS_MAX = 16;
/** The newest names are remembered, because a relay that fills a gap may not know them. */
const LEARNT_MAX = 1024;

/** All topics that match: `*` stands for one part of a name, and a last `**` for one or more. */
export interface ByPattern {
  /** Such as `/fleet/1/*`, or a list of up to 16. */
  readonly pattern: string | readonly string[];
}

function partsOf(pattern: unknown): string[] {
  const parts = isName(pattern, NAME_BYTES_MAX) ? pattern.split("/") : [];
  const valid = (part: string, index: number): boolean =>
    part === "*" || (part === "**" ? index === parts.length - 1 : !part.includes("*"));
  if (parts.length && parts.every(valid)) return parts;
  const form = "in which * is a whole part and ** the last one, such as /fleet/1/* or /fleet/**";
  throw new ArgumentError(`a pattern is text of 1 to ${NAME_BYTES_MAX} bytes ${form}`);
}

function matches(pattern: readonly string[], name: readonly string[]): boolean {
  const fits = pattern.at(-1) === "**" ? name.length >= pattern.length : name.length === pattern.length;
  return fits && pattern.every((part, index) => part.startsWith("*") || part === name[index]);
}

/** Returns whether a pattern matches a name, or every name of another pattern. */
export function covers(pattern: string, other: string): boolean {
  const [own, parts] = [pattern.split("/"), other.split("/")];
  return (own.at(-1) === "**" || parts.at(-1) !== "**") && matches(own, parts);
}

/** A wildcard of MQTT, AMQP or NATS. */
const FOREIGN_WILDCARD = /(^|\/)[#+>](\/|$)|\.[#+>]$/;

/** Warns of a topic that has a wildcard of this client, or of MQTT, AMQP or NATS. */
export function warnOfWildcards(topic: string): void {
  if (!topic.includes("*") && !FOREIGN_WILDCARD.test(topic)) return;
  const hint = 'for several, subscribe to { pattern: "/fleet/1/*" }';
  logWarning(new Error(`a topic has no wildcards: only the one named ${JSON.stringify(topic)} matches; ${hint}`));
}

export class Patterns {
  readonly texts: readonly string[];
  readonly #parts: readonly string[][];
  /** By namespace. */
  readonly #learnt = new Map<string, Topic>();

  constructor(given: ByPattern["pattern"]) {
    this.texts = [given].flat();
    if (!this.texts.length || this.texts.length > PATTERNS_MAX) {
      throw new ArgumentError(`give 1 to ${PATTERNS_MAX} patterns`);
    }
    this.#parts = this.texts.map(partsOf);
    for (const text of this.texts.filter((each) => FOREIGN_WILDCARD.test(each))) {
      const hint = "the wildcards are * for one part between slashes, and a last ** for one or more";
      logWarning(new Error(`in the pattern ${JSON.stringify(text)}, >, # and + match only themselves: ${hint}`));
    }
  }

  /** Returns the topic that a relay has named; throws unless it matches. */
  learn(name: unknown): Topic {
    if (!isName(name, NAME_BYTES_MAX) || !this.#parts.some((parts) => matches(parts, name.split("/")))) {
      throw new RemoteError("the relay named a topic that no pattern matches");
    }
    return this.recall(name);
  }

  /** Remembers a name that has matched. */
  recall(name: string): Topic {
    const topic = topicOf(name);
    const learnt = this.#learnt;
    learnt.delete(topic.namespace);
    if (learnt.set(topic.namespace, topic).size > LEARNT_MAX) learnt.delete(learnt.keys().next().value ?? "");
    return topic;
  }

  find(namespace: string): Topic | undefined {
    return this.#learnt.get(namespace);
  }
}
