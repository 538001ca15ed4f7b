/**
 * A client's only address may be a load balancer's, which gives each request or connection to some relay of a cluster.
 *
 * Nothing says so in advance, and relays that are away look the same as a relay's own address. So the client asks
 * repeatedly, and for a while expects as many relays as it has found that way.
 */

import { orNothing } from "./errors.js";
import type { JsonObject } from "./json.js";
import { waitUpTo } from "./wait.js";

const AT_ONCE_MAX = 5;
/** A balancer that chooses at random gives nine connections to one of three once in 6,561 times. */
const QUESTIONS_PER_RELAY = 3;
const EXPECTED_MS = 60_000;
/** Further calls after an impaired relay's answer, and the pause after so many in vain. */
const FURTHER_CALLS = 4;
const FURTHER_PAUSE_MS = 5000;

/** Returns how many relays a relay's limits name: itself and its peers. */
export function clusterSize(limits: JsonObject): number {
  const named = limits["replicaRelays"];
  return Array.isArray(named) ? named.length : 0;
}

/** Returns the id of the relay that has given an answer, fit for a log; or empty. */
export function peerIdOf({ peerId }: JsonObject): string {
  return typeof peerId === "string" && /^\w{1,64}$/.test(peerId) ? peerId : "";
}

/** Further relays share their milliseconds, so that no message is dated far ahead. */
const MODULUS_MAX = 16;

/** The remainder and the modulus of a relay's timestamps. */
export type Milliseconds = readonly [number, number];

/** Returns a relay's rank among the ids of its cluster, and their number. */
export function millisecondsOf(limits: JsonObject): Milliseconds {
  const before = [limits["replicaRelays"]].flat().filter((each) => String(each) < peerIdOf(limits));
  return [before.length, Math.min(clusterSize(limits) || 1, MODULUS_MAX)];
}

/** It stays empty, and asks nothing, if several relays are listed. */
export class SharedAddress {
  /** Whether two different relays have answered. */
  isShared = false;
  /** How many the cluster has. */
  relays = 0;
  #firstId = "";
  #found = 0;
  #foundUntil = 0;
  #reconnects = 0;
  #pausedUntil = 0;
  #impairedUntil = 0;

  note(limits: JsonObject): void {
    this.relays = clusterSize(limits);
    this.#noteId(peerIdOf(limits));
  }

  #noteId(peerId: string): void {
    this.#firstId ||= peerId;
    this.isShared ||= !!peerId && peerId !== this.#firstId;
  }

  /** Learns that an impaired relay has answered a publish. */
  noteImpaired(): void {
    if (this.relays > 1) this.#impairedUntil = performance.now() + EXPECTED_MS;
    this.reconnect();
  }

  get hasImpairedRelay(): boolean {
    return performance.now() < this.#impairedUntil;
  }

  /** Has the next requests end their connections, for a balancer that gives out whole connections. */
  reconnect(requests = FURTHER_CALLS): void {
    if (this.relays > 1) this.#reconnects = Math.max(this.#reconnects, requests);
  }

  /** Returns whether a request that is about to leave is one of those. */
  takeReconnect(): boolean {
    return this.#reconnects > 0 && !!this.#reconnects--;
  }

  /** Repeats a call that an impaired relay has answered; returns a healthy relay's answer, if it finds one. */
  async elsewhere<T>(call: () => Promise<T>, isImpaired: (answer: T) => unknown): Promise<T | undefined> {
    if (this.relays < 2 || performance.now() < this.#pausedUntil) return undefined;
    for (let left = FURTHER_CALLS; left--;) {
      this.reconnect(1);
      const answer = await orNothing(call());
      if (answer && !isImpaired(answer)) return answer;
    }
    this.#pausedUntil = performance.now() + FURTHER_PAUSE_MS;
    return undefined;
  }

  /** Returns the answer of each relay that can be found in time, by its id. */
  async askAll<T extends { peerId: string }>(call: () => Promise<T>, timeoutMs: number): Promise<Map<string, T>> {
    const answers = new Map<string, T>();
    const expected = performance.now() < this.#foundUntil ? this.#found : this.relays;
    if (expected > 1) await this.ask(call, answers, () => answers.size >= expected, timeoutMs);
    if (answers.size && answers.size < expected) {
      [this.#found, this.#foundUntil] = [answers.size, performance.now() + EXPECTED_MS];
    }
    return answers;
  }

  /** Adds to `answers` until they are enough, or the questions or the time are used up. */
  async ask<T extends { peerId: string }>(
    call: () => Promise<T>,
    answers: Map<string, T>,
    enough: () => boolean,
    timeoutMs: number,
  ): Promise<void> {
    const atOnce = Math.min(this.relays, AT_ONCE_MAX);
    let left = QUESTIONS_PER_RELAY * atOnce;
    // A frozen relay holds up only its own question.
    const asked = new Promise<unknown>((resolve, reject) => {
      const ask = async (): Promise<void> => {
        for (let again = false; !enough() && left-- > 0; again = true) {
          if (again) this.reconnect(atOnce);
          const answer = await orNothing(call());
          if (answer) this.#noteId(answer.peerId);
          if (answer) answers.set(answer.peerId, answer);
        }
        if (enough()) resolve(undefined);
      };
      Promise.all(Array.from({ length: atOnce }, ask)).then(resolve, reject);
    });
    await waitUpTo(timeoutMs, asked);
    left = 0;
  }
}
