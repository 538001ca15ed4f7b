// The live view of the messages that the relay stores, of all topics.

import { at, clock, make, placeOf, say, short, size, swatch, topicLink, visible } from "./dom.js";
import { envelopeNodes, envelopeTexts } from "./envelope.js";

const MESSAGES_MAX = 200;

let messages = [];
let paused = false;

function messageRow(message) {
  const row = make("li", "new");
  const by = make("span", "by");
  by.append(topicLink(message.topic, message.topicId), ` · ${short(message.sender)} · ${placeOf(message.seq, message.index)} · ${message.door === "sync" ? "replicated" : message.door}`);
  const time = make("time", "", clock.format(message.storedAt));
  time.dateTime = new Date(message.storedAt).toISOString();
  let text = make("p", "text", visible(message.text ?? ""));
  if (message.text === null) text = message.hex === null ? make("p", "text none", `${size(message.bytes)}, not here yet`) : make("p", "text bytes mono", message.bytes ? `${message.hex}${message.bytes > 32 ? "…" : ""}  (${size(message.bytes)})` : "(empty)");
  row.append(swatch(message.sender), by, time, ...envelopeNodes(message.envelope), text);
  return row;
}

export function showMessages({ messages: fresh, first }) {
  if (first) messages = [];
  for (const message of fresh) messages.unshift(message);
  messages.length = Math.min(messages.length, MESSAGES_MAX);
  if (!paused) drawMessages(first ? undefined : fresh);
}

function wanted(message) {
  const words = at("filter").value.trim().toLowerCase();
  return !words || [message.text, message.topic, message.sender, message.id, ...envelopeTexts(message.envelope)].some((each) => (each || "").toLowerCase().includes(words));
}

export function drawMessages(fresh) {
  const list = at("messages");
  if (fresh) {
    const rows = fresh.filter(wanted).map(messageRow).reverse();
    list.prepend(...rows);
    while (list.children.length > MESSAGES_MAX) list.lastElementChild.remove();
  } else {
    list.replaceChildren(...messages.filter(wanted).map(messageRow));
  }
  at("messages-empty").hidden = list.children.length > 0;
  say("messages-empty", messages.length ? "No message contains that." : "No message since the relay started.");
}

at("pause").addEventListener("click", () => {
  paused = !paused;
  at("pause").setAttribute("aria-pressed", String(paused));
  if (!paused) drawMessages();
});

at("filter").addEventListener("input", () => drawMessages());
