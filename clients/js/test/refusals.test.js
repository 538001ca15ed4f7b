import assert from "node:assert/strict";
import { test } from "node:test";

import { exceeded, refusal } from "../dist/responses.js";

const read = (problem, status = 429) => exceeded(refusal("http://relay", status, { code: "gateway.rate", ...problem }));
const tooLarge = { detail: "too many bytes a second: 1,000 are allowed, burst 3,000; 4,000 never fit" };

test("the member `exceeded` decides, whatever the text says", () => {
  assert.equal(read({ ...tooLarge, exceeded: "bytes" }), "bytes");
  assert.equal(read({ detail: "other words", exceeded: "burst" }), "burst");
  assert.equal(read(tooLarge, 400), undefined);
});
