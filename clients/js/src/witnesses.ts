/**
 * Gets the heads of the other relays for all subscribers of one `connect`.
 *
 * For the subscribers that read from one relay, the other relays take turns as the witness. It pushes changed heads on
 * one socket, so an idle client costs it no requests. A relay that has no room for the socket is polled.
 */

import type { Claims } from "./claims.js";
import type { Connection } from "./connection.js";
import { type Failover, isRelayError } from "./failover.js";
import type { Gateway } from "./gateway.js";
import { ReadersPoll } from "./head-poll.js";
import { HeadStreams, type Watched } from "./head-streams.js";
import { Http } from "./http.js";
import { TURN_PERIODS } from "./reader/machine.js";
import { Condition, sleep } from "./wait.js";

/** In timeouts: the first pause after a witness has failed. */
const POLL_TIMEOUTS = 3;

export interface Reader {
  readonly relays: Failover;
  /** Those of its position, if it has one. */
  readonly lanes?: Watched["lanes"];
  claimsOf(witness: Gateway): Claims;
  moveTo(gateway: Gateway): void;
}

interface Witness {
  /** Its place in the list of relays. */
  readonly index: number;
  readonly http: Http;
  readonly poll: ReadersPoll;
  /** By `performance.now`. */
  restsUntil: number;
  failures: number;
}

const ofConnection = new WeakMap<Connection, Witnesses>();

export class Witnesses {
  /** By the address of the relay that their readers use. */
  readonly #rotations = new Map<string, Rotation>();
  readonly #readers = new Map<Reader, string>();

  static of(connection: Connection): Witnesses {
    const witnesses = ofConnection.get(connection) ?? new Witnesses(connection);
    ofConnection.set(connection, witnesses);
    return witnesses;
  }

  private constructor(private readonly connection: Connection) {}

  /** Call it again after the reader may have moved. */
  add(reader: Reader): void {
    const { url } = reader.relays.current.http;
    if (this.#readers.get(reader) === url) return;
    this.delete(reader);
    const rotation = this.#rotations.get(url) ?? new Rotation(this.connection, url);
    this.#rotations.set(url, rotation);
    this.#readers.set(reader, url);
    rotation.readers.add(reader);
  }

  delete(reader: Reader): void {
    const url = this.#readers.get(reader) ?? "";
    const rotation = this.#rotations.get(url);
    this.#readers.delete(reader);
    rotation?.readers.delete(reader);
    if (!rotation || rotation.readers.size) return;
    rotation.stop.abort();
    this.#rotations.delete(url);
  }

  /** Ends a witness's turn, and leaves out its next. */
  distrust(reader: Reader, witness: Gateway): void {
    this.#rotations.get(this.#readers.get(reader) ?? "")?.rest(witness.http.url);
  }

  /** Moves all readers of one relay, so that they keep sharing a socket and a witness. */
  move(from: Gateway, to: Gateway): void {
    for (const reader of [...this.#readers.keys()]) {
      const { current, all } = reader.relays;
      const gateway = all.find(({ http }) => http.url === to.http.url);
      if (!gateway || current.http.url !== from.http.url) continue;
      reader.moveTo(gateway);
      this.add(reader);
    }
  }
}

/** The turns of the witnesses for the readers of one relay. */
class Rotation {
  readonly readers = new Set<Reader>();
  readonly stop = new AbortController();
  /** The next one first. */
  readonly #witnesses: Witness[];
  readonly #periodMs: number;

  constructor(connection: Connection, ownUrl: string) {
    const all = connection.urls.map((url, index) => {
      const http = new Http(url, connection, "", this.stop.signal);
      return { index, http, poll: new ReadersPoll(http), restsUntil: 0, failures: 0 };
    });
    const own = connection.urls.indexOf(ownUrl);
    this.#witnesses = [...all.slice(own + 1), ...all.slice(0, own)];
    this.#periodMs = connection.timeoutMs;
    void this.#run();
  }

  rest(url: string, periods = TURN_PERIODS): void {
    const witness = this.#witnesses.find(({ http }) => http.url === url);
    if (witness) witness.restsUntil = Math.max(witness.restsUntil, performance.now() + periods * this.#periodMs);
  }

  async #run(): Promise<void> {
    const { signal } = this.stop;
    const pause = (): Promise<void> => new Condition().wait(this.#periodMs, signal);
    await pause(); // subscriptions that open together share their first stream, and brief ones need none
    while (!signal.aborted) {
      const witness = this.#witnesses.find((each) => this.#isAvailable(each));
      if (!witness) {
        await pause();
        continue;
      }
      await this.#turn(witness).catch(() => {
        this.rest(witness.http.url, Math.min(POLL_TIMEOUTS * 2 ** witness.failures++, TURN_PERIODS));
      });
      this.#witnesses.push(...this.#witnesses.splice(this.#witnesses.indexOf(witness), 1));
    }
  }

  #isAvailable({ restsUntil }: Witness): boolean {
    return restsUntil <= performance.now();
  }

  async #turn(witness: Witness): Promise<void> {
    const streams = new HeadStreams(witness.http);
    try {
      await this.#follow(witness, streams);
    } catch (error) {
      // A relay that has no room for a witness still answers a question, but is not asked often.
      const mayAnswer = isRelayError(error) && !streams.hasListed && !witness.http.state.silent;
      if (mayAnswer) await witness.poll.poll(await this.#watched(witness));
      throw error;
    } finally {
      streams.close();
    }
  }

  /** Updates the streams once in each timeout, until the witness is distrusted or it is another's turn. */
  async #follow(witness: Witness, streams: HeadStreams): Promise<void> {
    // The turn is measured, since a hidden page sleeps for a minute.
    for (let endsAt = 0; this.#isAvailable(witness);) {
      const beginsTurn = performance.now() >= endsAt;
      if (beginsTurn && endsAt) {
        witness.failures = 0;
        if (this.#witnesses.some((each) => each !== witness && this.#isAvailable(each))) return;
      }
      if (beginsTurn) endsAt = performance.now() + (TURN_PERIODS - 0.5) * this.#periodMs;
      await streams.follow(await this.#watched(witness), beginsTurn);
      await sleep(this.#periodMs, this.stop.signal);
    }
  }

  /** Throws if the witness is of another network. */
  async #watched({ index }: Witness): Promise<Watched[]> {
    const watched = [...this.readers].flatMap((reader) => {
      const gateway = reader.relays.all[index];
      return gateway
        ? [{ relays: reader.relays, lanes: reader.lanes ?? { size: 0 }, gateway, claims: reader.claimsOf(gateway) }]
        : [];
    });
    const check = ({ relays, gateway }: Watched): Promise<unknown> =>
      relays.knownLimits(gateway).catch((error: unknown) => {
        if (!relays.signal.aborted) throw error;
      });
    await Promise.all(watched.map(check));
    return watched;
  }
}
