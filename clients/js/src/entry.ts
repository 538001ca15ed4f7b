/** `Entry`: a message on its way, with the queued records that it has. There is no I/O here. */

import type { Row } from "./blob/cell.js";
import { packHead } from "./blob/pack.js";
import { draftsOf, Packer, type PackRules, plainBlob } from "./blob/write.js";
import { OVERHEAD_BYTES } from "./encryption/marker.js";
import type { Verdict } from "./gateway.js";
import type { Header } from "./header.js";
import type { Slot } from "./proof.js";
import { Queued } from "./queued.js";

export type Outcome = "stored" | "refused" | "unknown";

/** A header, and the blob that it commits to. That of a pack differs with each header. */
export interface SignedBlob {
  readonly header: Header;
  readonly payload: Uint8Array;
}

/** A message as it is encrypted for one topic key. */
export interface EncryptedBlob {
  readonly publicKey: Uint8Array;
  readonly payload: Uint8Array;
  /** Of a pack. */
  readonly rows?: readonly Row[];
}

export class Entry {
  header: Header | undefined;
  /** At an encrypted topic, the blob that the application has given. `payload` is encrypted once it has been signed. */
  clear: Uint8Array | undefined;
  /** What its next header commits to at an encrypted topic. */
  encrypted: EncryptedBlob | undefined;
  /** Times that this header was sent. */
  sendings = 0;
  /** When it or a message of its lane was first refused while another relay might have it. */
  refusedAtMs: number | undefined;
  /** What the last of the relays that were `asked` has shown. */
  slot: Slot = "free";
  /** The refusal of one that found the slot free. */
  vacancy: Verdict | undefined;
  /** The refusal of one that calls it erased. Whatever the others say, it gets no new header. */
  erasure: Verdict | undefined;
  /** Headers that were sent for this payload and may turn up yet, the newest last. */
  earlier: readonly SignedBlob[] = [];
  /** Times that it got another sequence without proof. */
  unproven = 0;
  /** A relay has refused one of its records, so each has to go as a message of its own. */
  mustUnpack = false;
  /** The last answer. */
  verdict: Verdict | undefined;
  outcome: Outcome | undefined;
  /** What refused it, if that was no verdict. */
  cause: Error | undefined;
  /** The relays that may have stored this header without confirming it. */
  holders = new Set<string>();
  /** The relays that have got this header, and said that they did not store it. */
  readonly refusedBy = new Set<string>();
  /** Since a refusal without proof: the relays that have answered this header, or failed to. */
  readonly asked = new Set<string>();

  constructor(
    public payload: Uint8Array,
    /** Its records as they were queued; none if it is from a saved outbox. */
    readonly parts: readonly Queued[] = [],
    /** Of a pack, if they are known without unpacking it. */
    readonly rows?: readonly Row[],
  ) {}

  /** The place of its last record in their queue; 0 if it is from a saved outbox. */
  get number(): number {
    return this.parts.at(-1)?.number ?? 0;
  }
}

/** A call that waits gets the receipt of a message of its own. */
function mayJoin({ isAwaited, refusal }: Queued): boolean {
  return !isAwaited && !refusal;
}

/** Returns the entry of one record as a plain message. */
export function plainEntry(record: Queued): Entry {
  const entry = new Entry(plainBlob(record), [record]);
  if (record.refusal) entry.outcome = "refused";
  entry.verdict = record.refusal;
  return entry;
}

/** Yields the messages of some records in their order, each when it is asked for. Without rules, all are plain. */
export function* entriesOf(records: readonly Queued[], packer: Packer, rules?: PackRules): Generator<Entry> {
  for (let first = 0, record; (record = records[first]);) {
    const cut = rules && mayJoin(record) ? packer.cut(records, first, rules, mayJoin) : undefined;
    const entry = cut ? new Entry(cut.blob, records.slice(first, first + cut.count), cut.rows) : plainEntry(record);
    first += entry.parts.length;
    yield entry;
  }
}

/** Returns the rules for records that will be encrypted, and so grow and do not compress. */
export function forEncryption(rules: PackRules): PackRules {
  return { ...rules, compress: false, overheadBytes: OVERHEAD_BYTES };
}

/** Returns a pack that has no header as smaller packs or plain messages if need be, and any other message as it is. */
export function cutAgain(entry: Entry, bytesMax: number): Entry[] {
  const head =
    (entry.mustUnpack || entry.payload.length > bytesMax) && !entry.outcome ? packHead(entry.payload) : undefined;
  if (!head || head.count < 2) return [entry];
  const records = entry.parts.length
    ? entry.parts
    : draftsOf(entry.clear ?? entry.payload).map((draft) => new Queued(draft));
  if (entry.mustUnpack) return records.map(plainEntry);
  const rules = { format: head.format, compress: !!head.body?.isCompressed, bytesMax };
  return [...entriesOf(records, new Packer(), entry.clear ? forEncryption(rules) : rules)];
}
