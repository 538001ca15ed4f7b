/** The `Client` for servers, which adds consumer groups and request and reply. */

import { randomHex } from "../bytes.js";
import { Client as PageClient } from "../client.js";
import { ArgumentError, requirePositive } from "../errors.js";
import type { Message } from "../message.js";
import type { ByPattern } from "../patterns.js";
import { Subscriber, type SubscriberOptions } from "../subscriber.js";
import { abortable, within } from "../wait.js";
import { Job } from "./job.js";
import { Member, type MemberOptions } from "./member.js";
import { encryptedRepliesError, Replies } from "./replies.js";
import { encryptReply, isUsable, newReplyKey } from "./reply-keys.js";
import {
  decodeRequest,
  encodeReply,
  encodeRequest,
  type Reply,
  replyBody,
  type ReplyContent,
  replyKeyOf,
  type Request,
  RequestFailedError,
  type RequestOptions,
  RequestTimeoutError,
  withReplyKey,
} from "./requests.js";
import { handleAll, type JobHandler, refuseGenerator, startWorker, type Worker, type WorkOptions } from "./worker.js";

/** Beyond so many, the idle stream that was used longest ago is closed. An end user may have 256 streams. */
const REPLY_TOPICS_MAX = 128;

type Handler = (request: Request) => ReplyContent | Promise<ReplyContent>;

export interface RespondOptions {
  /** With a group, each request goes to one of its responders; otherwise to all. */
  group?: string;
  /** How many requests are handled at once: 1. */
  concurrency?: number;
  /** By default `TOPIC/replies`. */
  replyTopic?: string;
}

/** Answers requests until it is closed. */
export interface Responder {
  /** Resolves after `close`, and rejects if no relay will serve it any more. */
  readonly ended: Promise<void>;
  /** Takes no more requests, and waits for the handlers that run. */
  close(): Promise<void>;
}

export class Client extends PageClient {
  readonly #replies = new Map<string, Replies>();

  /** Opens a subscriber, which closes with the client at the latest. It has a position only with a `store` of its own. */
  override subscribe(
    topic: string | ByPattern,
    options?: SubscriberOptions & { group?: undefined },
  ): Promise<Subscriber>;
  /** Joins a consumer group of the topic, which is created if it does not exist. */
  override subscribe(topic: string, options?: MemberOptions & { group: string }): Promise<Member>;
  override subscribe(topic: string | ByPattern, options: object = {}): Promise<Member | Subscriber> {
    const { group, signal } = options as { group?: string; signal?: AbortSignal };
    if (group === undefined) return super.subscribe(topic, options);
    if (typeof topic !== "string") return Promise.reject(new ArgumentError("a group reads one topic, not a pattern"));
    return this.adopt(
      (signal) => Member.join(this.relay, topic, group, { ...this.owned(options), signal }, this.readerKey),
      signal,
    );
  }

  /**
   * Runs a handler on the jobs of a group; resolves once it has joined. A job is acknowledged when the handler
   * returns, and retried when it throws or runs longer than `timeoutMs`.
   */
  work(topic: string, handler: JobHandler, options: WorkOptions): Promise<Worker> {
    const warn: (error: Error) => void = this.options.onWarning ?? console.warn;
    return this.adopt(
      (signal) => startWorker(this.relay, topic, handler, { ...this.owned(options), signal }, this.readerKey, warn),
      options.signal,
    );
  }

  /** Publishes a request and returns the first reply. */
  async request(topic: string, payload: Uint8Array | string, options: RequestOptions = {}): Promise<Reply> {
    const { timeoutMs = 10_000, replyTopic = `${topic}/replies` } = options;
    requirePositive({ timeoutMs });
    const responders = options.responders?.map((address) => address.toLowerCase().replace(/^0x/, ""));
    const id = randomHex(16);
    const deadlineMs = Date.now() + timeoutMs;
    const [plain, hasEnvelope] = encodeRequest(id, deadlineMs, payload, options.attributes);
    const late = (): Error =>
      new RequestTimeoutError(
        `${topic}: no reply within ${timeoutMs} ms; it may have been handled. ` +
          `In a consortium, both firms must share ${replyTopic} too`,
      );
    return within(timeoutMs, new AbortController().signal, late, (signal) => {
      const reply = this.withPublisher(topic, async (publisher) => {
        const key = (await publisher.isEncrypted(signal)) ? await newReplyKey(topic) : undefined;
        const request = key ? withReplyKey(plain, key.publicKey) : plain;
        const replies = this.#repliesOf(replyTopic, publisher.sender);
        return replies.call(id, { responders, hasEnvelope, key }, () => publisher.publish(request), signal);
      });
      return abortable(reply, signal);
    });
  }

  /** Answers the requests of a topic with what the handler returns. Resolves once none can be missed. */
  serve(topic: string, handler: Handler, options: RespondOptions = {}): Promise<Responder> {
    const { group, concurrency = 1, replyTopic = `${topic}/replies` } = options;
    const warn: (error: Error) => void = this.options.onWarning ?? console.warn;
    const answer = async (message: Message, ackWaitMs: number): Promise<void> => {
      const request = decodeRequest(message);
      if (!request || request.deadlineMs < Date.now()) return; // nobody waits for a reply
      const replyKey = replyKeyOf(message);
      if (replyKey && !(await isUsable(replyKey))) return; // nobody could read a reply
      // As long as the caller waits, a slow handler keeps its request from the group's other responders.
      const progress = setInterval(() => {
        if (message instanceof Job && Date.now() < request.deadlineMs) message.inProgress();
        else clearInterval(progress);
      }, ackWaitMs / 3);
      let ok = true;
      let body;
      try {
        body = replyBody(request, await handler(request));
      } catch (error) {
        if (!(error instanceof RequestFailedError)) throw error;
        ok = false;
        body = replyBody(request, error.reason);
      } finally {
        clearInterval(progress);
      }
      if (replyKey) body = await encryptReply(replyKey, topic, await this.sender(), body);
      await this.publish(replyTopic, encodeReply(request, ok, body));
    };
    const handle = async (message: Message, ackWaitMs: number): Promise<void> => {
      try {
        await answer(message, ackWaitMs);
        if (message instanceof Job) await message.ack();
      } catch (error) {
        warn(error as Error);
        if (message instanceof Job) await message.nak().catch(() => undefined); // its `ack` has failed
      }
    };

    return this.adopt(async (signal) => {
      requirePositive({ concurrency });
      refuseGenerator(handler);
      if (await this.withPublisher(replyTopic, (each) => each.isEncrypted(signal)))
        throw encryptedRepliesError(replyTopic);
      const { relay, owners, readerKey } = this;
      const source = await (group
        ? Member.join(relay, topic, group, { maxInFlight: concurrency, owners, signal }, readerKey)
        : Subscriber.open(relay, topic, { start: "latest", owners, signal }, readerKey));
      const ackWaitMs = (): number => (source instanceof Member ? source.ackWaitMs : 0);
      return handleAll<Message>(source, concurrency, (message) => handle(message, ackWaitMs()), warn);
    });
  }

  #repliesOf(topic: string, caller: string): Replies {
    let replies = this.#replies.get(topic);
    if (!replies || replies.failure) replies = new Replies(this.relay, topic, caller, this.owners);
    this.#replies.delete(topic);
    for (const [name, each] of this.#replies) {
      if (this.#replies.size < REPLY_TOPICS_MAX) break;
      if (!each.idle) continue;
      each.close(new ArgumentError("the stream of replies is closed"));
      this.#replies.delete(name);
    }
    this.#replies.set(topic, replies);
    return replies;
  }

  override async close(options?: { flush?: boolean }): Promise<void> {
    try {
      await super.close(options);
    } finally {
      for (const replies of this.#replies.values()) replies.close(new ArgumentError("the client is closed"));
    }
  }
}
