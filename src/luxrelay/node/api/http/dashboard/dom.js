// Formatting, and building the page. What others have written only ever becomes text.

/** The relay cuts names to this length in what it sends every second. */
export const TOPIC_CHARS_MAX = 200;

export const at = (id) => document.getElementById(id);
export const whole = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
export const one = new Intl.NumberFormat("en", { maximumFractionDigits: 1 });
export const clock = new Intl.DateTimeFormat("en-GB", { hour: "2-digit", minute: "2-digit", second: "2-digit" });
export const dated = new Intl.DateTimeFormat("en-GB", { dateStyle: "medium", timeStyle: "medium" });

export function say(id, text) {
  const node = at(id);
  if (node.textContent !== text) node.textContent = text;
}

export function amount(value) {
  if (value >= 1e6) return one.format(value / 1e6) + " M";
  return value >= 100 || Number.isInteger(value) ? whole.format(value) : one.format(value);
}

/** Rounds as the command line does, so that both show the same quota. */
const tenths = new Intl.NumberFormat("en", { maximumFractionDigits: 1, roundingMode: "halfEven" });

export function size(bytes) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  let unit = 0;
  while (bytes >= 1024 && unit < units.length - 1) { bytes /= 1024; unit += 1; }
  return tenths.format(bytes) + " " + units[unit];
}

export function span(seconds) {
  const s = Math.floor(seconds);
  if (s < 60) return s + " s";
  if (s < 3600) return Math.floor(s / 60) + " min" + (s < 600 && s % 60 ? " " + (s % 60) + " s" : "");
  if (s < 172800) return Math.floor(s / 3600) + " h " + Math.floor((s % 3600) / 60) + " min";
  return Math.floor(s / 86400) + " d " + Math.floor((s % 86400) / 3600) + " h";
}

/** Returns a configured time in the largest unit that states it exactly. */
export function period(ms) {
  const [unitMs, unit] = [[86_400_000, "d"], [3_600_000, "h"], [60_000, "min"], [1000, "s"], [1, "ms"]].find(([each]) => ms % each === 0);
  return `${whole.format(ms / unitMs)} ${unit}`;
}

export const share = (part, all) => `${Math.floor((100 * part) / (all || Infinity))} %`;

export function ago(ms, now) {
  return ms ? span(Math.max(0, now - ms) / 1000) + " ago" : "never";
}

export const short = (id) => (id.startsWith("0x") ? id.slice(2) : id).slice(0, 10) + "…";

// Cyan to violet, in three shades: red, amber and green say how things are, never who somebody is.
export function colour(id) {
  const number = parseInt(id.slice(2, 8), 16);
  return `hsl(${190 + (number % 6) * 20} 70% ${48 + (Math.floor(number / 6) % 3) * 13}%)`;
}

export function make(tag, className, ...children) {
  const node = document.createElement(tag);
  if (className) node.className = className;
  node.append(...children);
  return node;
}

export function shape(tag, attributes) {
  const node = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [name, value] of Object.entries(attributes)) node.setAttribute(name, value);
  return node;
}

export function swatch(text) {
  const node = make("span", "swatch");
  node.style.background = colour(text);
  node.setAttribute("aria-hidden", "true");
  return node;
}

export const counted = (count, noun) => `${whole.format(count)} ${noun}${count === 1 ? "" : "s"}`;

/** Returns a message's place in its lane, with that of a record in its pack. */
export const placeOf = (seq, index) => `message\u00a0${whole.format(seq)}${index === undefined ? "" : `, record\u00a0${whole.format(index)}`}`;

export const numberCell = (value, warn) => make("td", warn ? "n warn" : "n", whole.format(value));

/** Shows control characters and changes of direction as escapes, so that no text can pose as another. */
export function visible(text) {
  return text.replaceAll("\r\n", "\n").replace(/[^\P{Cc}\n\t]|\p{Bidi_Control}/gu, (each) => "\\u" + each.charCodeAt(0).toString(16).padStart(4, "0"));
}

/** Returns a link that opens a topic, at the message with the cursor if one is given. */
export function topicLink(name, id, text = visible(name) || short(id), cursor = "") {
  const target = new URLSearchParams(name && name.length < TOPIC_CHARS_MAX ? { topic: name } : { namespace: id });
  if (cursor) target.set("at", cursor);
  const link = make("a", "", text);
  link.href = "#" + String(target).replaceAll("%2F", "/");
  return link;
}

/** Gives an element these children, but keeps the nodes that it can: focus, selection, a click and an unfolded payload survive the update. */
export function update(parent, children) {
  children.forEach((fresh, i) => {
    const old = parent.childNodes[i];
    if (!old) parent.append(fresh);
    else if (old.nodeName !== fresh.nodeName) old.replaceWith(fresh);
    else if (old.nodeType === Node.TEXT_NODE) old.data === fresh.data || (old.data = fresh.data);
    else if (!old.isEqualNode(fresh)) {
      if (old.open) fresh.open = true;
      for (const name of old.getAttributeNames()) if (!fresh.hasAttribute(name)) old.removeAttribute(name);
      for (const { name, value } of fresh.attributes) old.setAttribute(name, value);
      update(old, [...fresh.childNodes]);
    }
  });
  while (parent.childNodes.length > children.length) parent.lastChild.remove();
}
