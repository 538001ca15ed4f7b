/** `Job`: a message of a group, which the application settles. */

import type { Content } from "../blob/read.js";
import { encryptError } from "../encryption/error-text.js";
import { ArgumentError, describe } from "../errors.js";
import type { Header } from "../header.js";
import { Message } from "../message.js";
import { topicNamespace } from "../namespace.js";

export const DELAY_MS_MAX = 86_400_000;
const ERROR_CHARS_MAX = 200;

export interface Failure {
  /** Undefined rejects the job. */
  readonly delayMs: number | undefined;
  readonly error: string;
}

/** What a job needs of its member. */
export interface Holder {
  /** Without a failure, acknowledges the job. */
  settle(job: Job, failure?: Failure): Promise<void>;
  /** Acknowledges the job; if the handler is fast, without waiting for the relay. */
  finish(job: Job): Promise<void>;
  progress(job: Job): void;
}

/** It comes again, to any member, unless it is acknowledged or rejected. Only the first `ack`, `nak` or `reject` counts. */
export class Job extends Message {
  readonly #holder: Holder;
  readonly #topicKey: Uint8Array | undefined;
  #settled: Promise<void> | undefined;

  constructor(
    header: Header,
    content: Content,
    late: boolean,
    topic: string,
    /** 1 at its first delivery. */
    readonly attempt: number,
    holder: Holder,
  ) {
    super(header, content, late, topic);
    this.#holder = holder;
    this.#topicKey = content.encryptedFor;
  }

  /** Finishes it, also after its timeout; resolves when that is on the relay's disk. */
  override ack(): Promise<void> {
    return (this.#settled ??= this.#holder.settle(this));
  }

  /** As `ack`, for a job whose handler has returned. */
  static finish(job: Job): Promise<void> {
    return (job.#settled ??= job.#holder.finish(job));
  }

  /** Fails this attempt, so that it is delivered again after the delay. A dead letter shows the last error. */
  nak(delayMs = 0, error: unknown = ""): Promise<void> {
    if (!(delayMs >= 0 && delayMs <= DELAY_MS_MAX)) {
      return Promise.reject(new ArgumentError(`the delay must be from 0 to ${DELAY_MS_MAX} milliseconds`));
    }
    return (this.#settled ??= this.#fail(Math.ceil(delayMs), short(error)));
  }

  /** Makes it a dead letter without further attempts. */
  reject(error: unknown = ""): Promise<void> {
    return (this.#settled ??= this.#fail(undefined, short(error)));
  }

  /** Starts its timeout again. */
  inProgress(): void {
    this.#holder.progress(this);
  }

  /** An error often quotes the payload, so it is encrypted for those who can read that. */
  async #fail(delayMs: number | undefined, text: string): Promise<void> {
    const key = text && this.#topicKey;
    const error = key ? await encryptError(key, topicNamespace(this.topic), this.header.contentId, text) : text;
    return this.#holder.settle(this, { delayMs, error });
  }
}

/** Returns a text that a relay accepts: it counts code points, not UTF-16 units. */
function short(error: unknown): string {
  const start = Array.from(describe(error).slice(0, 2 * ERROR_CHARS_MAX)).slice(0, ERROR_CHARS_MAX);
  return start.join("").replace(/[\p{Cc}\p{Cs}]/gu, " ");
}
