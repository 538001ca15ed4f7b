/** One subscription or membership on a socket, read at the reader's pace and with a bounded buffer. */

import type { Http } from "./http.js";
import type { JsonObject } from "./json.js";
import { Condition } from "./wait.js";

const BUFFER_BYTES_MAX = 8 * 1024 * 1024;
/** What a frame costs besides its content, so that empty ones count too. */
const FRAME_BYTES = 256;
/** Half of the credit that a subscription starts with. */
const CREDIT_STEP = 512 * 1024;

export type Frame = string | Uint8Array;

/** What a stream needs of its socket. */
export interface Carrier {
  send(stream: SocketStream, frame: JsonObject): void;
  remove(stream: SocketStream): void;
}

export class SocketStream {
  readonly #changed = new Condition();
  /** Frames, and before each run of them its cost, which is returned as credit once the reader gets there. */
  readonly #items: (Frame | number)[] = [];
  /** When the frame that was yielded last had arrived at the latest. */
  arrivedAt = 0;
  #bytes = 0;
  #end: { error?: Error } | undefined;

  constructor(
    private readonly carrier: Carrier,
    readonly id: number,
    readonly http: Http,
    readonly token: string,
    readonly kind: "subscribe" | "join" | "heads",
    readonly request: JsonObject,
    /** The frames that continue the request. */
    readonly rest: readonly JsonObject[],
  ) {}

  push(item: Frame | number): void {
    this.#items.push(item);
    this.#bytes += sizeOf(item);
    // Without credit, a browser cannot pause a relay. The rest waits in its store for the next stream.
    if (this.#bytes > BUFFER_BYTES_MAX) this.close();
    this.#changed.notify();
  }

  /** Yields what has arrived. Returns if a new stream should simply follow; throws on a failure. */
  async *frames(): AsyncGenerator<Frame> {
    for (let owed = 0; ;) {
      await this.#changed.until(() => this.#items.length > 0 || !!this.#end, this.http.signal);
      if (!this.#items.length) break;
      this.arrivedAt = performance.now();
      for (const item of this.#items.splice(0)) {
        if (typeof item !== "number") yield item;
        else if ((owed += item) >= CREDIT_STEP) {
          this.send({ type: "credit", bytes: owed });
          owed = 0;
        }
        this.#bytes -= sizeOf(item);
      }
    }
    if (this.#end?.error) throw this.#end.error;
  }

  send(frame: JsonObject): void {
    if (!this.#end) this.carrier.send(this, frame);
  }

  close(error?: Error): void {
    if (this.#end) return;
    this.#end = error ? { error } : {};
    this.carrier.remove(this);
    this.#changed.notify();
  }
}

function sizeOf(item: Frame | number): number {
  return FRAME_BYTES + (typeof item === "number" ? 0 : item.length);
}
