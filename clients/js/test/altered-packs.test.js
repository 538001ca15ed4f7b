// One signed pack must give the same records to every reader, whatever its bytes are.
import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { hash } from "node:crypto";
import { test } from "node:test";

import { contentsOf } from "../dist/blob/read.js";
import * as page from "../dist/zstd.js";
import * as node from "../dist/zstd-node.js";
import { PYTHON } from "./dev-relay.js";

const SEED = process.env.LUXRELAY_PACKS_SEED ?? "1";
const COUNT = Number(process.env.LUXRELAY_PACKS_COUNT ?? 5000);

function linesOf(program) {
  const words = [`../../tests/support/${program}`, SEED, COUNT];
  return execFileSync(PYTHON, words, { encoding: "utf8", maxBuffer: Infinity }).trimEnd().split("\n");
}

test("an altered pack has the records that Python finds in it", () => {
  for (const [blob, inPython] of linesOf("altered_packs.py").map((line) => JSON.parse(line))) {
    const found = contentsOf(Uint8Array.fromHex(blob)).map(({ payload, options = {} }) => {
      const { attributes, id = null, key = null, deleted = false } = options;
      return [payload.toHex(), { ...attributes }, id, key, deleted];
    });
    assert.deepEqual(found, inPython, blob);
  }
});

test("Node and a page expand the frames that Python does, to the same bytes, and refuse the same", async () => {
  const lines = linesOf("altered_frames.py");
  await page.loadDecoder();

  for (const [index, line] of lines.entries()) {
    const [frame, size, inPython] = line.split(" ");
    for (const { expand } of [node, page]) {
      const content = expand(Uint8Array.fromHex(frame), Number(size));
      assert.equal(content ? hash("sha256", content) : "-", inPython, `frame ${index}`);
    }
  }

  const refused = lines.filter((line) => line.endsWith("-")).length;
  assert.ok(refused > COUNT / 4 && refused < (3 * COUNT) / 4, `${refused} were refused`);
});
