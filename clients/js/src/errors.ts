/** Errors, with the stable codes of the Python client. */

import type { MessageOptions } from "./message-options.js";

/** The base of every error that this package throws. */
export abstract class LuxRelayError extends Error {
  abstract readonly code: string;
}

/** An argument is invalid, or the object is closed. */
export class ArgumentError extends LuxRelayError {
  override readonly name = "ArgumentError";
  readonly code = "client.argument";
}

/** The relay cannot be reached, or did not answer in time. */
export class UnreachableError extends LuxRelayError {
  override readonly name = "UnreachableError";
  readonly code = "client.unreachable";
}

/** The token callback has failed, so a request was not sent. */
export class NoTokenError extends UnreachableError {}

/** The relay sent something malformed or forged. */
export class RemoteError extends LuxRelayError {
  override readonly name = "RemoteError";
  readonly code = "client.remote";
}

/** An operator has erased the newest record of a key in a table. */
export class KeyErasedError extends LuxRelayError {
  override readonly name = "KeyErasedError";
  readonly code = "client.erased";
}

/** The newest record of a key in a table is of a sender whom the reader does not admit. */
export class KeyOverwrittenError extends RemoteError {
  constructor(
    message: string,
    readonly key: string,
  ) {
    super(message);
  }
}

/** The policy of a topic's owner cannot be applied: it needs a provider, or its keyring is missing or malformed. */
export class PolicyError extends LuxRelayError {
  override readonly name = "PolicyError";
  readonly code = "bus.policy";
}

const DECRYPTION_FAILURES = {
  no_owner: "the topic is encrypted, and this reader has not named its owner; give owners and a reader's signing key",
  not_listed: "the topic is encrypted, and this signing key was never listed as a reader",
  removed: "the topic is encrypted, and its owner has removed this signing key from the readers",
  earlier: "the record was encrypted before this reader was added",
  unknown_key: "the record belongs to a version of the owner's policy that no relay shows",
  damaged: "the record is damaged, or was not encrypted for a key of the topic",
};

export type DecryptionReason = keyof typeof DECRYPTION_FAILURES;

/** A record of an encrypted topic does not open for this reader. */
export class DecryptionError extends LuxRelayError {
  override readonly name = "DecryptionError";
  readonly code: `decryption.${DecryptionReason}`;

  constructor(
    readonly reason: DecryptionReason,
    topic?: string,
  ) {
    super((topic ? `${topic}: ` : "") + DECRYPTION_FAILURES[reason]);
    this.code = `decryption.${reason}`;
  }
}

/** The relay, or a proxy in front of it, refused a call. */
export class RefusedError extends LuxRelayError {
  override readonly name = "RefusedError";
  readonly code = "client.refused";

  constructor(
    message: string,
    /** The HTTP status. */
    readonly status: number,
    /** The relay's problem document; empty if a proxy answered. */
    readonly problem: Readonly<Record<string, unknown>> = {},
    /** How long the relay asks to wait; 0 if it does not say. */
    readonly retryAfterMs = 0,
  ) {
    super(message);
  }
}

/** The budget of an end user for which a message was refused. */
export interface ExceededBudget {
  /** "bytes" or "lanes". */
  readonly unit: string;
  readonly limit: number;
  /** By how much the message would exceed the limit. */
  readonly excess: number;
  /** When enough of the user's messages will have expired; undefined if expiry does not help. */
  readonly freesInMs: number | undefined;
}

/** A message was refused, or is not stored yet. */
export class PublishError extends LuxRelayError {
  override readonly name = "PublishError";
  readonly code = "client.publish";
  /** The messages that the publisher has given up and keeps no longer. */
  payloads: readonly Uint8Array[] = [];
  /** The options of each of `payloads`, as `publish` takes them. */
  options: readonly MessageOptions[] = [];
  /** Set if the user's budget has no room for the message. */
  budget: ExceededBudget | undefined;

  constructor(
    message: string,
    /** The relay's verdict code; 0 after a timeout. */
    readonly verdictCode = 0,
    options?: ErrorOptions,
  ) {
    super(message, options);
  }
}

/** A store fails, is in use, or holds a damaged value. */
export class StoreError extends LuxRelayError {
  override readonly name = "StoreError";
  readonly code = "client.file";
}

export function describe(error: unknown): string {
  return error instanceof Error ? error.message || error.name : String(error);
}

/** Returns an error without its stack; of its cause only the name, because that text may quote a secret. */
export function oneLine(error: Error): string {
  return error.cause instanceof Error ? `${error.message} (${error.cause.name})` : error.message;
}

/** The default of a publisher's `onWarning`. */
export function logWarning(error: Error): void {
  console.warn("luxrelay:", oneLine(error));
}

/** Throws unless every value is a number above zero. */
export function requirePositive(values: Record<string, number>): void {
  for (const [name, value] of Object.entries(values)) {
    if (typeof value !== "number" || !(value > 0)) throw new ArgumentError(`${name} must be above zero`);
  }
}

export type RelayError = UnreachableError | RefusedError | RemoteError;

export function isRelayError(error: unknown): error is RelayError {
  return error instanceof UnreachableError || error instanceof RefusedError || error instanceof RemoteError;
}

/** Resolves to undefined if the relay fails. */
export async function orNothing<T>(call: Promise<T>): Promise<T | undefined> {
  try {
    return await call;
  } catch (error) {
    if (isRelayError(error)) return undefined;
    throw error;
  }
}
