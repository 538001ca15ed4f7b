/**
 * `EarlierRun`: notices that the relays have lost a group since a worker's last run.
 *
 * A relay cannot tell a lost group from a new one, so `start: "latest"` would skip the jobs that wait. The worker
 * therefore saves when its group was created. If the next run joins a group that was created later, and not after a
 * deletion, it joins again as a member that reconnects. The relay then moves the group back to the earliest message.
 */

import { createHash } from "node:crypto";
import { mkdirSync, readdirSync, readFileSync, renameSync, rmSync, statSync, writeFileSync } from "node:fs";
import { homedir } from "node:os";
import { dirname, join } from "node:path";

import { randomHex } from "../bytes.js";
import { integer, type JsonObject } from "../json.js";

/** Beyond this number the oldest are deleted. */
const FILES_MAX = 1024;

/** Without a home folder, or the right to write there, a worker runs as if for the first time. */
function ifPossible<T>(access: () => T): T | undefined {
  try {
    return access();
  } catch {
    return undefined;
  }
}

export class EarlierRun {
  readonly #path: string | undefined;
  #saved: string;

  /** `relay` is the first that the worker lists. */
  constructor(
    relay: string,
    topic: string,
    readonly group: string,
  ) {
    const name = `${createHash("sha256").update(`${relay} ${topic} ${group}`).digest("hex")}.group`;
    const home = process.env["XDG_STATE_HOME"] || ifPossible(() => join(homedir(), ".local", "state"));
    const path = (this.#path = home && join(home, "luxrelay", "groups", name));
    this.#saved = (path && ifPossible(() => readFileSync(path, "utf8"))) ?? "";
  }

  /** If a group has replaced the saved one without a deletion, warns and returns when the saved one was created. */
  lostSince(joined: JsonObject): number | undefined {
    const [, createdAt = 0, generation] = /^(\d{1,15}) (\d{1,15})$/.exec(this.#saved)?.map(Number) ?? [];
    if (!createdAt || createdAt >= integer(joined["createdAt"])) return undefined;
    // A group that follows a deletion has a higher generation than the deleted one.
    if (![0, generation].includes(integer(joined["generation"]))) return undefined;
    console.warn(
      `luxrelay: the relay no longer has the group ${this.group} of this worker's last run; the new group begins ` +
        "with the earliest stored message, and may repeat jobs",
    );
    return createdAt;
  }

  /** Saves the group for the next run. It blocks, but only when the group has changed. */
  save(joined: JsonObject): void {
    const [path, text] = [this.#path, `${integer(joined["createdAt"])} ${integer(joined["generation"])}`];
    if (!path || text === this.#saved) return;
    this.#saved = text;
    ifPossible(() => {
      const [folder, draft] = [dirname(path), `${path}~${randomHex(4)}`];
      mkdirSync(folder, { recursive: true, mode: 0o700 });
      writeFileSync(draft, text, { mode: 0o600, flush: true });
      renameSync(draft, path);
      const files = readdirSync(folder).map((name) => join(folder, name));
      if (files.length <= FILES_MAX) return;
      const dated = files.map((file) => ({ file, at: statSync(file).mtimeMs })).sort((x, y) => x.at - y.at);
      for (const { file } of dated.slice(0, -FILES_MAX)) rmSync(file);
    });
  }
}
