/** `Replies`: the stream of one topic's replies to one caller. */

import { contentOf, contentsOf } from "../blob/read.js";
import { toHex, utf8 } from "../bytes.js";
import type { Connection } from "../connection.js";
import { PolicyError } from "../errors.js";
import { logEvent } from "../events.js";
import { Failover } from "../failover.js";
import { NAMED_MAX, parseFrame } from "../frames.js";
import type { Gateway } from "../gateway.js";
import { openStream } from "../relay-socket.js";
import { verifiedRecords } from "../records.js";
import type { Mark } from "../reader/actions.js";
import { Message } from "../message.js";
import { OwnerCheck, type Owners } from "../owners/check.js";
import { Condition } from "../wait.js";
import type { ReplyKey } from "./reply-keys.js";
import { decodeReply, type Reply, replyPrefix, RequestFailedError } from "./requests.js";

interface PendingCall {
  readonly responders: readonly string[] | undefined;
  /** The request has an envelope, so the reply may too. */
  readonly hasEnvelope: boolean;
  /** Set if the request is encrypted, and so the reply must be. */
  readonly key: ReplyKey | undefined;
  answer?: { ok: boolean; reply: Reply };
}

export function encryptedRepliesError(topic: string): PolicyError {
  const advice = "choose another; the replies to encrypted requests are encrypted anyway";
  return new PolicyError(`${topic}: the topic of the replies cannot have readers; ${advice}`);
}

export class Replies {
  /** Why it has ended. */
  failure: { error: unknown } | undefined;
  readonly #stop = new AbortController();
  readonly #changed = new Condition();
  readonly #relays: Failover;
  readonly #owners: OwnerCheck;
  readonly #calls = new Map<string, PendingCall>();
  /** Undefined until the first subscription, which starts at the end. */
  #positions: Map<string, Mark> | undefined;

  constructor(
    relay: Connection,
    topic: string,
    private readonly caller: string,
    owners: Owners | undefined,
  ) {
    this.#relays = new Failover(relay, topic, this.#stop.signal);
    this.#owners = new OwnerCheck(relay, this.#relays, owners);
    this.#run().catch((error: unknown) => {
      this.failure ??= { error };
      this.#changed.notify();
    });
  }

  /** Calls `send` once no reply can be missed, and returns the reply to that id. */
  async call(id: string, call: PendingCall, send: () => Promise<unknown>, signal: AbortSignal): Promise<Reply> {
    let failure: { error: unknown } | undefined;
    const until = async (reached: () => boolean): Promise<void> => {
      await this.#changed.until(() => reached() || !!(failure ??= this.failure), signal);
      if (failure) throw failure.error;
    };
    this.#calls.set(id, call);
    try {
      await until(() => this.#relays.opened);
      send().catch((error: unknown) => {
        failure = { error };
        this.#changed.notify();
      });
      await until(() => !!call.answer);
    } finally {
      this.#calls.delete(id);
    }
    if (!call.answer?.ok) throw new RequestFailedError(call.answer?.reply.text ?? "");
    return call.answer.reply;
  }

  /** Whether no call waits. */
  get idle(): boolean {
    return !this.#calls.size;
  }

  close(error: Error): void {
    this.failure ??= { error };
    this.#stop.abort();
  }

  async #run(): Promise<never> {
    for (;;) {
      try {
        await this.#read(this.#relays.current);
        await this.#relays.pause(0);
      } catch (error) {
        await this.#relays.failed(error);
      }
    }
  }

  async #read(gateway: Gateway): Promise<void> {
    const { http, topic } = gateway;
    const { boundNetwork, positionsMax } = await this.#relays.limits(gateway);
    if (this.#relays.move(await this.#relays.better())) return;
    const lanes = [...(this.#positions ?? [])].slice(-NAMED_MAX);
    const timestamps = lanes.map(([lane, { timestamp }]) => [lane, timestamp] as const).filter(([, ms]) => ms);
    const stream = await openStream(http, "subscribe", {
      namespaces: [topic.namespace],
      after: this.#positions ? 0 : "latest",
      positions: Object.fromEntries(lanes.map(([lane, { seq }]) => [lane, seq])),
      // By these a relay that forgets lanes sees that a responder's has begun again.
      ...(positionsMax && { timestamps: Object.fromEntries(timestamps) }),
      payloadPrefix: toHex(utf8(replyPrefix(this.caller))),
      gapWaitMs: 0, // a reply does not depend on the one before it
      blobs: "later",
      format: "binary",
    });
    const session = new AbortController();
    if (this.#relays.all.length > 1) {
      this.#relays.untilBetter(session.signal).then(
        (move) => {
          if (this.#relays.move(move)) stream.close();
        },
        () => undefined, // it ends with the session
      );
    }
    try {
      for await (const frame of stream.frames()) {
        if (typeof frame === "string") {
          const event = parseFrame(http.url, frame);
          if (event?.type === "subscribed") this.#positions ??= new Map(event.lanes);
          if (event?.type === "live") {
            if (!this.#relays.opened) await this.#owners.open(topic.name);
            if (this.#owners.policyOf(topic.name)?.isEncrypted) throw encryptedRepliesError(topic.name);
            this.#relays.opened = true;
            this.#relays.succeeded();
          }
        } else {
          for await (const record of verifiedRecords(frame, topic, boundNetwork)) {
            await this.#owners.settle(record, stream.arrivedAt);
            const [{ header, payload, late }, refused] = [record, this.#owners.refusal(record)];
            if (refused) logEvent(refused);
            else
              for (const each of contentsOf(payload ?? []))
                await this.#take(new Message(header, each, late, topic.name));
          }
        }
        this.#changed.notify();
      }
    } finally {
      session.abort();
      stream.close();
    }
  }

  /** The relay's filter only saves traffic; it is not trusted. */
  async #take(message: Message): Promise<void> {
    const found = decodeReply(message, this.caller);
    const call = found && this.#calls.get(found.id);
    if (!call || (call.responders && !call.responders.includes(message.sender))) return;
    const { header, late, topic } = message;
    // Anybody can see the id of an encrypted request, but only its readers see the key.
    const body = call.key ? await call.key.decrypt(message.sender, found.body) : found.body;
    if (!body) return;
    const content = { ...(call.hasEnvelope ? contentOf(body) : { payload: body }), encryptedFor: call.key?.publicKey };
    call.answer ??= { ok: found.ok, reply: new Message(header, content, late, topic) };
    // While other calls wait, their replies may lie below this one and not be at this relay yet.
    const { namespaceId: lane, seq, timestamp } = header;
    if (this.#calls.size > 1 || !this.#positions) return;
    this.#positions.delete(lane);
    this.#positions.set(lane, { seq, timestamp });
    // The lane is then read again from its beginning, and no call waits for those replies.
    if (this.#positions.size > NAMED_MAX) this.#positions.delete(this.#positions.keys().next().value ?? "");
  }
}
