/** The packs on one stream of a group: which records are jobs, and the blobs that the relay does not send again. */

import { RemoteError } from "../errors.js";
import type { Excerpt } from "../excerpt.js";
import type { Header } from "../header.js";
import { array, hex, integer, type JsonObject } from "../json.js";
import { type Content, recordOf } from "../message.js";
import { rowsOf } from "../pack.js";
import type { MessageRecord } from "../records.js";

/** Twice as many as a relay counts on. */
const KEPT_MAX = 16;
/** A relay has no more jobs under way to one member. */
const ANNOUNCED_MAX = 256;

export class PackDeliveries {
  readonly #announced: { packId: string; indexes: number[] }[] = [];
  readonly #kept = new Map<string, Excerpt>();

  /** Takes a `records` frame. */
  announce(frame: JsonObject): void {
    const indexes = array(frame["indexes"]).map((each) => integer(each));
    if (this.#announced.push({ packId: hex(frame["contentId"], 32), indexes }) > ANNOUNCED_MAX) {
      throw new RangeError("records are announced and not sent");
    }
  }

  /** Returns the indexes of the records that a message brings as jobs; undefined if it is one job. */
  arrived({ header, payload }: MessageRecord): number[] | undefined {
    const at = this.#announced.findIndex(({ packId }) => packId === header.contentId);
    if (at < 0) return undefined;
    if (payload instanceof Uint8Array) this.#keep(header, payload);
    return this.#announced.splice(at, 1)[0]?.indexes;
  }

  kept({ contentId }: Header): Excerpt | undefined {
    return this.#kept.get(contentId);
  }

  /** Returns some records of a pack; throws if it lacks one. */
  records(header: Header, source: Uint8Array | Excerpt, indexes: readonly number[]): Content[] {
    const rows = source instanceof Uint8Array ? (this.kept(header) ?? this.#keep(header, source)) : source;
    return indexes.map((index) => {
      const row = rows[index];
      if (!row) throw new RemoteError(`message ${header.seq} of lane ${header.namespaceId} has no record ${index}`);
      return recordOf(row, index);
    });
  }

  #keep({ contentId }: Header, blob: Uint8Array): Excerpt {
    const [kept, rows] = [this.#kept, rowsOf(blob) ?? []];
    kept.delete(contentId);
    if (kept.set(contentId, rows).size > KEPT_MAX) kept.delete(kept.keys().next().value ?? "");
    return rows;
  }
}
