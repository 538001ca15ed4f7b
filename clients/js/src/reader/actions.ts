/** What the reader takes from a stream, and what it says: items for the inbox, and requests to its driver. */

import type { SubscriberEvent } from "../events.js";
import type { LaneEnd } from "../gateway.js";
import type { Range } from "../ranges.js";
import type { MessageRecord } from "../records.js";

/** A sequence, and a time after which nothing up to it is dated. */
export interface Mark {
  readonly seq: number;
  readonly timestamp: number;
}

/** Up to a sequence, a lane may have been signed again after a time. */
export interface Doubt extends Mark {
  /** A doubt grows over messages as they are read. Up to here, a newer message is none of them. */
  readonly unreadTo: number;
  /** The sequences for which a newer message has been read since, and the date of the oldest. */
  readonly found: readonly Range[];
  readonly foundMs: number;
}

/** What is saved of a lane. Everything up to `seq` is delivered, precedes the start, or was a gap. */
export interface LanePosition extends Mark {
  /**
   * The start has passed over what is at or below this.
   * An excused gap sets only the sequence; an undated lane, the time.
   */
  readonly origin: Mark;
  /** Those that are still asked for. */
  readonly gaps: readonly Range[];
  /** The parts of them whose end is no news: they were reported as final, or precede the start. */
  readonly quiet: readonly Range[];
  /** All relays are asked for it. */
  readonly doubt?: Doubt | undefined;
  /** The ranges that it had passed before it was set back, each with its date then. */
  readonly former?: readonly (readonly [...Range, timestamp: number])[] | undefined;
  /** The newest date that moves nothing: of a contested message, or of a disputed erasure. */
  readonly toldMs?: number | undefined;
  /** The name of its topic, if that is known. */
  readonly topic?: string | undefined;
}

export type Starts = (readonly [lane: string, Mark])[];

export interface Subscribed {
  readonly type: "subscribed";
  /** Where each lane starts. */
  readonly lanes: Starts;
  /** Whether frames with further lanes follow. */
  readonly more: boolean;
  /** After a start with the last records: the packs that it is inside of, each with the index of its first record. */
  readonly skip?: readonly (readonly [packId: string, index: number])[];
  /** See `Position.since`. */
  readonly since: number;
  /** The relay's time. */
  readonly nowMs: number;
  /** What is dated up to here has expired. */
  readonly expiredMs: number;
  readonly horizonMs: number;
  /** When the last message arrived in any lane that the relay has forgotten, and so cannot report gaps of. */
  readonly forgottenMs: number;
  /** Partners' losses. A reader that was last up to date before `atMs` may not have heard of one. */
  readonly losses?: readonly (readonly [event: SubscriberEvent & { type: "missed" }, atMs: number])[];
}

/** All that the relay had stored by `completeMs` came before this. Times are the relay's. */
export interface Progress {
  readonly type: "progress";
  readonly completeMs: number;
  /** What is dated up to here has long expired; 0 if the relay cannot tell. */
  readonly horizonMs: number;
}

export type Input =
  | MessageRecord
  | Subscribed
  | Progress
  /** All stored messages have been sent, and the lanes end here. */
  | { readonly type: "live"; readonly lanes: Starts }
  | Exclude<SubscriberEvent, { type: "live" }>;

export type Item =
  | MessageRecord
  | Progress
  | SubscriberEvent
  /** A message that moves the position, and that the application does not get. */
  | { readonly type: "passed"; readonly record: MessageRecord }
  | { readonly type: "lane"; readonly name: string; readonly position: LanePosition }
  /** The lanes that a start has passed over; they are saved before anything is delivered. */
  | { readonly type: "started"; readonly lanes: readonly (readonly [string, LanePosition])[] };

/** Reads the next page of some ranges; the reply is an `Answer`, or undefined after a failure. */
export interface Fetch {
  readonly type: "fetch";
  readonly relay: number;
  readonly lane: string;
  readonly ranges: readonly Range[];
  /** The most messages that are wanted; 0 for a full page. */
  readonly limit?: number;
  readonly sinceMs?: number;
  /** The relay's archive is not asked. */
  readonly storedOnly?: boolean;
  /** No message waits for it. */
  readonly isPatient?: boolean;
}

export type Request =
  | Fetch
  /** Gets the message of a witness's head, or the last before it if that is deleted; the reply is as for `Fetch`. */
  | { readonly type: "prove"; readonly relay: number; readonly head: LaneEnd }
  /** The reply is whether the stream's relay admits that it lacks a head; undefined after a failure. */
  | { readonly type: "lacks"; readonly head: LaneEnd }
  /**
   * Continues at a witness; the reply is whether that was done. If the relay is to be named for a topic, the driver
   * refuses when the reader's token does not allow that topic there.
   */
  | { readonly type: "leave"; readonly witness: number; readonly withheld?: string };

/** Yields requests and is sent their replies. */
export type Steps<Result = void> = Generator<Request, Result, unknown>;
