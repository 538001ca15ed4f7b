// The reader's state machine gives the traces of the Python client's; see vectors/reader/FORMAT.md.
import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";

import { RecentIds } from "../dist/handled.js";
import { LaneTable } from "../dist/reader/lanes.js";
import { Reader } from "../dist/reader/machine.js";
import { RetiredLanes } from "../dist/reader/retired.js";
import { Senders } from "../dist/senders.js";

const file = new URL("../../../vectors/reader/traces.jsonl", import.meta.url);
const cases = [];
for (const line of readFileSync(file, "utf8").trim().split("\n")) {
  const row = JSON.parse(line);
  if (row.given) cases.push({ ...row, steps: [] });
  else cases.at(-1).steps.push(row);
}
const topic = { name: "/topic", namespace: "topic" };

const markOf = ({ seq = 0, timestamp = 0 } = {}) => ({ seq, timestamp });
const laneOf = ({ origin, gaps = [], quiet = [], doubt, former, toldMs, ...mark }) => ({
  ...markOf(mark),
  origin: markOf(origin),
  gaps,
  quiet,
  former,
  toldMs,
  doubt: doubt && { found: [], foundMs: 0, ...doubt },
});
const recordOf = ({ lane, id, seq, timestamp, late = false, contested = false }) => {
  const header = { namespaceId: lane, contentId: id, seq, timestamp };
  return { type: "record", topic, header, payload: Uint8Array.of(1), late, contested, expiresMs: Infinity };
};

function eventOf(event) {
  if (event.type === "record") return recordOf(event);
  const lanes = (event.lanes ?? []).map(([name, mark]) => [name, markOf(mark)]);
  const times = { since: 0, nowMs: 0, expiredMs: 0, horizonMs: 0, forgottenMs: 0, completeMs: 0, held: 0 };
  return { ...times, ...event, lanes };
}

function replyOf(reply) {
  if (!reply || reply === true) return reply ?? undefined;
  return { ...reply, messages: reply.messages?.map(recordOf), heldTo: reply.heldTo?.[0] };
}

/** Returns a value as the file has it. */
function shortOf(value) {
  if (Array.isArray(value)) return value.map(shortOf);
  if (typeof value !== "object") return value;
  const { header, withheld } = value;
  const { namespaceId: lane, contentId: id, seq, timestamp } = header ?? {};
  const named = header ? { ...value, lane, id, seq, timestamp } : { ...value, withheld: !!withheld };
  const members = Object.entries(named).filter(
    ([name]) => !["topic", "parent", "header", "payload", "expiresMs"].includes(name),
  );
  const isSet = (each) => each && (typeof each !== "object" || Object.keys(each).length > 0);
  return Object.fromEntries(members.map(([name, each]) => [name, shortOf(each)]).filter(([, each]) => isSet(each)));
}

function readerOf({ lanes = [], retired, retiredMax, idsForgottenMs = 0, ...given }, start, emit) {
  const [ids, contested] = [new RecentIds(Infinity), new RecentIds(Infinity)];
  ids.restore(given.ids ?? "");
  contested.restore(given.contested ?? "");
  ids.forgottenMs = idsForgottenMs;
  const memory = {
    ids,
    contested,
    retired: new RetiredLanes(retiredMax).restore(retired),
    senders: new Senders(),
    start,
  };
  const saved = lanes.map(([name, lane]) => [name, laneOf(lane)]);
  return new Reader(new LaneTable(saved, memory, emit), { since: 0, completeMs: 0, horizonMs: 0, ...given });
}

for (const { name, given, steps } of cases) {
  test(name, () => {
    const [start, items, tasks] = [{ startMs: 0, passedMs: 0 }, [], {}];
    const reader = readerOf(given, start, (item) => items.push(item));
    const calls = {
      nothing() {},
      opened: ({ relay = 0, hasStart = false }) => reader.opened(relay, hasStart),
      closed: () => reader.closed(),
      heads: ({ witness = 0, heads = [] }) =>
        heads.forEach((head) => reader.claims[witness].add({ ...head, parent: topic.namespace })),
      take: ({ event }) => (tasks.take = reader.take(eventOf(event))).next(),
      refill: () => (tasks.refill = reader.refill()).next(),
      check: ({ load }) => (tasks.check = reader.check({ receivedBytes: 0, ...load })).next(),
      reply: ({ task, reply: [reply] }) => tasks[task].next(replyOf(reply)),
    };
    for (const step of steps) {
      if (step.start) [start.startMs, start.passedMs] = step.start;
      reader.setTime(step.at, step.clockMs);
      const said = shortOf({ request: calls[step.do](step)?.value, items: items.splice(0) });
      assert.deepEqual(said, shortOf({ request: step.request, items: step.items }), JSON.stringify(step));
    }
  });
}
