/** A fixed token, or one that a callback refreshes. */

import { ArgumentError, logWarning, NoTokenError, RefusedError } from "./errors.js";
import { abortable } from "./wait.js";

/**
 * Returns a fresh token, or null if the user has logged out. It is called at first use, before the token
 * of an open socket expires, and whenever a relay refuses the last one.
 */
export type TokenCallback = () => string | null | Promise<string | null>;

/** The code in the problem of a logout. */
export const LOGGED_OUT = Object.freeze({ code: "client.logged_out" });
/** Time after which a call of the callback counts as hung, even if no single caller has waited so long. */
const HUNG_MS = 20_000;
const FORM = "a token is text of letters, digits and _ . ~ + -";

/** These characters fit both a header and a WebSocket subprotocol. */
function isToken(token: unknown): token is string {
  return typeof token === "string" && /^[\w.~+-]*$/.test(token);
}

export class TokenSource {
  /** What closes the sockets that have one of these tokens. */
  readonly sockets = new Set<(error: Error) => void>();
  readonly #callback: TokenCallback | undefined;
  #token: string | undefined;
  /** Shared, so that many calls which fail together cause one refresh. */
  #pending: Promise<string> | undefined;
  #askedAt = 0;
  #logouts = 0;

  constructor(token: string | TokenCallback) {
    if (typeof token === "function") this.#callback = token;
    else if (isToken(token)) this.#token = token;
    else throw new ArgumentError(FORM);
  }

  /** Whether there may be another token. */
  get renewable(): boolean {
    return !!this.#callback;
  }

  /** Undefined if the callback has to be asked. */
  get current(): string | undefined {
    return this.#token;
  }

  async get(signal: AbortSignal): Promise<string> {
    return this.#token ?? this.#ask(signal);
  }

  /** Returns a successor of a token that is still valid, and which stays in use until `replace`. */
  async next(token: string, signal: AbortSignal): Promise<string> {
    return this.#token === token ? this.#ask(signal) : this.get(signal);
  }

  /** Notes that a relay has taken one token in place of another. */
  replace(token: string, next: string): void {
    if (this.#token === token) this.#token = next;
  }

  async #ask(signal: AbortSignal): Promise<string> {
    if (this.#pending && performance.now() - this.#askedAt > HUNG_MS) {
      logWarning(new NoTokenError("the token callback has not returned; calling it again"));
      this.#pending = undefined;
    }
    const pending = (this.#pending ??= this.#refresh());
    const forget = (): void => {
      if (this.#pending === pending) this.#pending = undefined;
    };
    pending.then(forget, forget);
    try {
      return await abortable(pending, signal);
    } catch (error) {
      if (error instanceof NoTokenError) forget(); // the callback may never return
      throw error;
    }
  }

  /** Forgets a refused token; returns whether there may be another. */
  discard(token: string): boolean {
    if (this.#callback && this.#token === token) this.#token = undefined;
    return this.renewable;
  }

  /** Forgets the token and closes its sockets; returns the error with which their streams end. */
  logout(): RefusedError {
    const error = loggedOut();
    this.#token = this.#pending = undefined;
    this.#logouts++;
    for (const close of [...this.sockets]) close(error);
    return error;
  }

  async #refresh(): Promise<string> {
    const logouts = this.#logouts;
    this.#askedAt = performance.now();
    let token;
    try {
      token = this.#callback ? await this.#callback() : null;
    } catch (error) {
      // The application's backend may be away, which is waited out like a relay's outage.
      // Its text stays out of ours, because it may quote a secret.
      throw new NoTokenError("the token callback failed", { cause: error });
    }
    if (logouts !== this.#logouts) throw loggedOut(); // the token is of the session that has ended
    if (token === null) throw this.logout();
    // Such as the page that a site shows while it is deployed.
    if (!isToken(token)) throw new NoTokenError(`the token callback returned something else: ${FORM}`);
    this.#token ??= token;
    return token;
  }
}

function loggedOut(): RefusedError {
  return new RefusedError("the user has logged out", 401, LOGGED_OUT);
}
