/** The packs on one stream of a group: which records are jobs, and the blobs and excerpts that are not sent again. */

import type { Excerpt } from "../blob/leaves.js";
import { rowsOf } from "../blob/pack.js";
import { type Content, recordOf } from "../blob/read.js";
import { RemoteError } from "../errors.js";
import type { Header } from "../header.js";
import { array, hex, integer, type JsonObject } from "../json.js";
import type { MessageRecord } from "../records.js";

/** A third more than a relay counts on, since fetched blobs take room here too. */
const KEPT_BYTES_MAX = 16 * 1024 * 1024;
/** A smaller pack counts as this much, which bounds their number. */
const LEAST_BYTES = 48 * 1024;
const UNPACKED_MIN = 16;
/** A relay has no more jobs under way to one member. */
const ANNOUNCED_MAX = 512;

type Source = Uint8Array | Excerpt;

/** The records of a pack that one delivery brings as jobs. */
export interface Lease {
  readonly indexes: number[];
  /** With `"key"`, those of a record key run one after the other; with any other value, all do. */
  readonly order: unknown;
}

export class PackDeliveries {
  readonly #announced: (Lease & { packId: string })[] = [];
  /** An excerpt counts as its pack, as it does at the relay. */
  readonly #kept = new Map<string, { source: Source; bytes: number }>();
  #keptBytes = 0;
  readonly #unpacked = new Map<string, Excerpt>();
  /** Rows take several times the memory of a blob, so this grows only with the need. */
  #unpackedMax = UNPACKED_MIN;

  /** Takes a `records` frame. */
  announce(frame: JsonObject): void {
    const indexes = array(frame["indexes"]).map((each) => integer(each));
    const lease = { packId: hex(frame["contentId"], 32), indexes, order: frame["order"] };
    if (this.#announced.push(lease) > ANNOUNCED_MAX) {
      throw new RangeError("records are announced and not sent");
    }
  }

  /** Returns the records that a message brings as jobs; undefined if it is one job. */
  arrived({ header, payload }: MessageRecord): Lease | undefined {
    const at = this.#announced.findIndex(({ packId }) => packId === header.contentId);
    if (at < 0) return undefined;
    if (payload) this.#keep(header, payload);
    return this.#announced.splice(at, 1)[0];
  }

  /** Returns the rows of a pack that has come before. */
  kept({ contentId }: Header): Excerpt | undefined {
    const rows = this.#unpacked.get(contentId);
    if (rows) return this.#use(contentId, rows);
    const source = this.#kept.get(contentId)?.source;
    if (!source) return undefined;
    this.#unpackedMax = Math.min(this.#unpackedMax + 1, ANNOUNCED_MAX);
    return this.#use(contentId, rowsIn(source));
  }

  /** Returns some records of a pack; throws if it lacks one. */
  records(header: Header, source: Source, indexes: readonly number[]): Content[] {
    const rows = source instanceof Uint8Array ? (this.kept(header) ?? this.#keep(header, source)) : source;
    return indexes.map((index) => {
      const row = rows[index];
      if (!row) throw new RemoteError(`message ${header.seq} of lane ${header.namespaceId} has no record ${index}`);
      return recordOf(row, index);
    });
  }

  #keep({ contentId, blobLen }: Header, source: Source): Excerpt {
    const bytes = Math.max(blobLen, LEAST_BYTES);
    if (!this.#kept.delete(contentId)) this.#keptBytes += bytes;
    for (const [oldest, each] of this.#kept.set(contentId, { source, bytes })) {
      if (this.#keptBytes <= KEPT_BYTES_MAX) break;
      this.#kept.delete(oldest);
      this.#keptBytes -= each.bytes;
    }
    return this.#use(contentId, rowsIn(source));
  }

  #use(packId: string, rows: Excerpt): Excerpt {
    const unpacked = this.#unpacked;
    unpacked.delete(packId);
    if (unpacked.set(packId, rows).size > this.#unpackedMax) unpacked.delete(unpacked.keys().next().value ?? "");
    return rows;
  }
}

function rowsIn(source: Source): Excerpt {
  return source instanceof Uint8Array ? (rowsOf(source) ?? []) : source;
}
