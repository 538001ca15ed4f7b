// The table of the open topic: the newest record of each key.

import { afterTyping, get, oneAtATime } from "./api.js";
import { at, counted, dated, make, placeOf, say, short, swatch, update, visible } from "./dom.js";
import { labelNodes, payloadNodes, previewNodes } from "./records.js";

const PREVIEW_CHARS = 160;

/** `topic` or `namespace`, as the API takes it. */
let opened;

function valueRow(record, isAlone) {
  const { sender, seq, index, timestamp, envelope } = record;
  const by = make("span", "by", `${short(sender)} · ${placeOf(seq, index)}`);
  by.title = `sender ${sender}`;
  const time = make("time", "", dated.format(timestamp));
  time.dateTime = new Date(timestamp).toISOString();
  const payload = envelope?.deleted ? [] : isAlone ? payloadNodes(record) : previewNodes(record, undefined, PREVIEW_CHARS, "type its key to see");
  return make("li", "", swatch(sender), by, time, ...labelNodes(record), ...payload);
}

function noteOf({ records, more, isErased, incomplete }, key) {
  const absence = isErased ? "This key was erased." : key ? "This key has no record." : more ? "The table is being built." : "No record has a key.";
  const some = more && !key && `${counted(records.length, "key")} of those that have been unchanged longest. Type a key to see another.`;
  return [records.length ? some : absence, incomplete && `This relay may lack records: ${visible(incomplete)}.`].filter(Boolean).join(" ");
}

/** Also runs for a topic without a table, since one may be turned on at any time. */
export const showTable = oneAtATime("values-note", async (signal) => {
  if (!opened) return;
  // Spaces may belong to a key.
  const key = at("key").value;
  const { table } = await get("dashboard/table", { ...opened, key }, signal);
  at("values").hidden = !table;
  if (!table) return;
  say("values-title", `Newest record of each key (${counted(table.keys, "key")}, with deleted ones)`);
  update(at("value-list"), table.records.map((each) => valueRow(each, Boolean(key))));
  say("values-note", noteOf(table, key));
});

export function openTable(topic) {
  opened = topic;
  at("values").hidden = true;
  at("values").open = false;
  at("key").value = "";
  at("value-list").replaceChildren();
  showTable();
}

afterTyping("key", () => showTable());
at("values").addEventListener("toggle", () => at("values").open && showTable());
