// One signed pack must give the same records to every reader, whatever its frame is.
import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { hash } from "node:crypto";
import { test } from "node:test";

import * as page from "../dist/zstd.js";
import * as node from "../dist/zstd-node.js";
import { PYTHON } from "./dev-relay.js";

const SEED = process.env.LUXRELAY_FRAMES_SEED ?? "1";
const FRAMES = 6000;

test("Node and a page expand what Python does, to the same bytes, and refuse the same", async () => {
  const words = ["../../tests/support/altered_frames.py", SEED, FRAMES];
  const lines = execFileSync(PYTHON, words, { encoding: "utf8", maxBuffer: Infinity }).trimEnd().split("\n");
  await page.loadDecoder();

  for (const [index, line] of lines.entries()) {
    const [frame, size, inPython] = line.split(" ");
    for (const { expand } of [node, page]) {
      const content = expand(Uint8Array.fromHex(frame), Number(size));
      assert.equal(content ? hash("sha256", content) : "-", inPython, `frame ${index}`);
    }
  }

  const refused = lines.filter((line) => line.endsWith("-")).length;
  assert.ok(refused > FRAMES / 4 && refused < (3 * FRAMES) / 4, `${refused} were refused`);
});
