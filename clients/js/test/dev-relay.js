// Runs `luxrelay dev` for the tests.
import { spawn } from "node:child_process";
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { createInterface } from "node:readline";

export const PYTHON = process.env.PYTHON ?? "../../.venv/bin/python";

/** Starts a relay in a folder below this one, and adds its process to `children`. */
export async function startRelay(folder, name, settings, children) {
  const variables = Object.entries(settings).map(([key, value]) => [`LUXRELAY_${key}`, value]);
  const env = { ...process.env, ...Object.fromEntries(variables), XDG_CONFIG_HOME: folder };
  const command = ["-m", "luxrelay", "dev", "--port", "0", "--dir", join(folder, name)];
  const child = spawn(PYTHON, command, { env, stdio: [0, "pipe", 2] });
  children.push(child);
  let url;
  for await (const line of createInterface(child.stdout)) {
    url ??= /^gateway +(\S+)/.exec(line)?.[1];
    if (!line.startsWith("ready")) continue;
    const token = readFileSync(join(folder, name, "token"), "utf8").trim();
    return { url, token, config: join(folder, name, "relay.toml") };
  }
  throw new Error(`relay ${name} did not start`);
}
