// The live view of the messages that the relay stores, of all topics.

import { at, clock, make, placeOf, say, short, swatch, topicLink } from "./dom.js";
import { contains, labelNodes, patternOf, previewNodes } from "./records.js";

const MESSAGES_MAX = 200, PREVIEW_CHARS = 160;

let messages = [];
let paused = false;

function messageRow(message, wanted) {
  const row = make("li", "new");
  const by = make("span", "by");
  by.append(topicLink(message.topic, message.topicId), ` · ${short(message.sender)} · ${placeOf(message.seq, message.index)} · ${message.door === "sync" ? "replicated" : message.door}`);
  const time = make("time", "", clock.format(message.storedAt));
  time.dateTime = new Date(message.storedAt).toISOString();
  row.append(swatch(message.sender), by, time, ...labelNodes(message), ...previewNodes(message, wanted, PREVIEW_CHARS));
  return row;
}

export function showMessages({ messages: fresh, first }) {
  if (first) messages = [];
  for (const message of fresh) messages.unshift(message);
  messages.length = Math.min(messages.length, MESSAGES_MAX);
  if (!paused) drawMessages(first ? undefined : fresh);
}

function rowsOf(some) {
  const wanted = patternOf(at("filter").value.trim());
  const matches = (message) => contains(message, wanted) || [message.topic, message.sender, message.id].some((each) => wanted.test(each));
  return (wanted ? some.filter(matches) : some).map((message) => messageRow(message, wanted));
}

export function drawMessages(fresh) {
  const list = at("messages");
  if (fresh) {
    list.prepend(...rowsOf(fresh).reverse());
    while (list.children.length > MESSAGES_MAX) list.lastElementChild.remove();
  } else {
    list.replaceChildren(...rowsOf(messages));
  }
  const isPartial = at("filter").value.trim() && messages.some(({ isCut, envelope }) => isCut || envelope?.moreAttributes);
  const notes = [
    !list.children.length && (messages.length ? "No recent message contains that." : "No message since the relay started."),
    isPartial && "The filter sees only the beginning of long messages; open a topic to search all of them.",
  ].filter(Boolean);
  at("messages-empty").hidden = !notes.length;
  say("messages-empty", notes.join(" "));
}

at("pause").addEventListener("click", () => {
  paused = !paused;
  at("pause").setAttribute("aria-pressed", String(paused));
  if (!paused) drawMessages();
});

at("filter").addEventListener("input", () => drawMessages());
