/**
 * Counts each lane's sequences on their way into the inbox.
 *
 * Only a verified message settles a sequence. Whatever else a relay passes over is a gap: one that it declares, or a
 * hole before a message, before a declared gap, or before the position that it names. Each is sought at the other
 * relays first.
 */

import { isDeleted, type Withheld } from "./events.js";
import type { Failover } from "./failover.js";
import { type GapSearch, judged } from "./gap-search.js";
import type { Gateway } from "./gateway.js";
import type { Inbox } from "./inbox.js";
import type { JudgedGap, Position } from "./position.js";
import type { MessageRecord } from "./records.js";
import type { Senders } from "./senders.js";

/** New messages of a lane that came from another relay. */
export interface Fetched extends Pick<Withheld, "lane" | "first" | "last" | "topic"> {
  readonly witness: Gateway;
  readonly newestMs: number;
}

export class Intake {
  constructor(
    private readonly relays: Failover,
    private readonly position: Position,
    private readonly inbox: Inbox,
    private readonly search: GapSearch,
    private readonly senders: Senders,
  ) {}

  /** Returns a lane's position once the application has taken all that waits. */
  reached(lane: string): number {
    return Math.max(this.position.of(lane).seq, this.inbox.reached(lane));
  }

  /** Takes a message of the stream; returns what another relay had of a hole before it. */
  async message(record: MessageRecord, gateway: Gateway): Promise<Fetched | undefined> {
    const { header, topic, contested } = record;
    const accepted = this.senders.accepts(record);
    const fetched = contested ? undefined : await this.passTo(header.namespaceId, header.seq - 1, topic.name, gateway);
    await (accepted ? this.inbox.putRecord(record, gateway) : this.inbox.put(record));
    return fetched;
  }

  /** Takes a gap that the stream declares; returns what another relay had of a hole before it. */
  async gap(gap: JudgedGap, gateway: Gateway): Promise<Fetched | undefined> {
    const { position, inbox } = this;
    const { lane, first, last } = gap;
    if (gap.reason === "displaced") return inbox.put(gap).then(() => undefined);
    const fetched = await this.passTo(lane, first - 1, gap.topic, gateway);
    const [reached, others] = [this.reached(lane), this.#others(gateway)];
    if (!position.isOld(gap) && (await this.#isForeign(lane))) await inbox.put({ ...gap, silent: true });
    else if (!others.length) await inbox.put(gap);
    // A reader that returns may get thousands of these, and has read them; `Refill` asks without holding it up.
    else if (!reached && position.hasPassed(gap)) await inbox.put({ ...gap, unconfirmed: true });
    else {
      if (first <= reached) await inbox.put(judged({ ...gap, last: Math.min(last, reached) }, []));
      const ahead = { ...gap, first: Math.max(first, reached + 1) };
      for await (const found of last > reached ? this.search.search(ahead, others) : []) await inbox.put(found);
    }
    return fetched;
  }

  /** Moves a lane up to a sequence that the stream has passed; returns what another relay had of the hole. */
  async passTo(lane: string, last: number, topic: string | undefined, gateway: Gateway): Promise<Fetched | undefined> {
    const first = this.reached(lane) + 1;
    if (last < first) return undefined;
    const hole: JudgedGap = { type: "gap", lane, first, last, reason: "missing", topic };
    const others = this.#others(gateway);
    if (await this.#isForeign(lane)) await this.inbox.put({ ...hole, silent: true });
    else if (first === 1 && this.position.startsAfresh) {
      if (others.length) await this.inbox.put({ ...hole, silent: true, unconfirmed: true });
    } else if (others.length) return this.#fill(hole, others);
    else await this.inbox.put(hole);
    return undefined;
  }

  /** Takes a witness's message that lies ahead of its lane, after what lies between; returns what was new. */
  fetch(proof: MessageRecord, witness: Gateway): Promise<Fetched | undefined> {
    const { namespaceId: lane, seq } = proof.header;
    const [first, topic] = [this.reached(lane) + 1, proof.topic.name];
    const sources = [witness, ...this.#others(this.relays.current).filter((each) => each !== witness)];
    const hole: JudgedGap = { type: "gap", lane, first, last: seq - 1, reason: "missing", topic };
    return this.#fill(hole, sources, { ...proof, source: witness });
  }

  async #fill(
    hole: JudgedGap,
    sources: readonly Gateway[],
    end?: MessageRecord & { source: Gateway },
  ): Promise<Fetched | undefined> {
    const { position, inbox } = this;
    let fetched: Fetched | undefined;
    // A lane's beginning may have expired before the reader came, or have been read before the lane was dropped.
    let atBeginning = hole.first === 1;
    const take = async (record: MessageRecord & { source: Gateway }): Promise<void> => {
      const { seq, timestamp, namespaceId: lane } = record.header;
      if (atBeginning && timestamp <= position.skippedMs) return inbox.put({ ...hole, last: seq, silent: true });
      if (seq > this.reached(lane) && !position.handled.has(record.header) && this.senders.accepts(record)) {
        const { witness = record.source, first = seq } = fetched ?? {};
        fetched = { witness, lane, first, last: seq, topic: record.topic.name, newestMs: timestamp };
      }
      atBeginning = false;
      await inbox.put(record);
    };
    const findings = hole.first <= hole.last ? this.search.search({ ...hole, reason: "expired" }, sources) : [];
    for await (const found of findings) {
      if (found.type === "record") await take(found);
      // The reader's own relay has not been asked. If it only lags, it may yet get what a witness calls deleted.
      else if (isDeleted(found) && (atBeginning || !end)) {
        await inbox.put({ ...found, silent: atBeginning, unconfirmed: true });
      } else await inbox.put({ ...hole, first: found.first, last: found.last });
    }
    if (end) await take(end);
    return fetched;
  }

  #others(gateway: Gateway): Gateway[] {
    return this.relays.all.filter((each) => each !== gateway);
  }

  /** Returns whether a verified message shows that a lane is of a key that the reader does not accept. */
  async #isForeign(lane: string): Promise<boolean> {
    const newest = this.senders.owns(lane) === undefined && (await this.search.newest(lane));
    if (newest) this.senders.accepts(newest);
    return this.senders.owns(lane) === false;
  }
}
