// The settings of the open topic, or of all topics and patterns, each with its source.

import { get, oneAtATime } from "./api.js";
import { at, counted, make, period, say, share, size, TOPIC_CHARS_MAX, topicLink, update, visible } from "./dom.js";

const SHOWN_MAX = 200;
const yesOrNo = (value) => (value ? "yes" : "no");
/** In the order of the columns. */
const TEXTS = {
  ttl_ms: period,
  quota_bytes: size,
  when_full: String,
  queue_groups: (groups) => groups.join(", ") || "no",
  keep_latest: yesOrNo,
  packs: yesOrNo,
  compress: yesOrNo,
};

/** The name of the open topic; undefined if there is none, or only its id is known. */
let opened;

function settingCell(topic, name) {
  const { value, source, fileValue } = topic.settings[name];
  const cell = make("td", "", visible(TEXTS[name](value)));
  if (name === "quota_bytes") cell.append(`, ${share(topic.usedBytes, value)} used`);
  if (source !== "default") cell.append(make("small", "", visible(source)));
  if (source === "cluster" && fileValue !== null) cell.append(make("small", "", `the file has ${visible(TEXTS[name](fileValue))}`));
  if (topic.conflicts.some(({ setting }) => setting === name)) cell.append(make("small", "warn", "two changes conflict"));
  return cell;
}

function settingsRow(topic) {
  const isLinked = topic.kind === "topic" && topic.name.length < TOPIC_CHARS_MAX;
  const name = make("th", "name", isLinked ? topicLink(topic.name) : visible(topic.name));
  name.scope = "row";
  if (topic.changes.some(({ waits }) => waits)) name.append(make("small", "warn", "a change waits"));
  return make("tr", "", name, ...Object.keys(TEXTS).map((each) => settingCell(topic, each)));
}

export const showSettings = oneAtATime("settings-note", async (signal) => {
  if (!at("settings").open) return;
  // The relay's refusal would be taken for the end of the session.
  at("settings-sign-in").hidden = Boolean(sessionStorage.getItem("token"));
  if (!at("settings-sign-in").hidden) return say("settings-note", "Sign in with a token to see the settings.");
  const topics = (await get("v1/cluster/topics", { name: opened }, signal)).topics.filter(({ carriedBy }) => carriedBy);
  update(at("setting-rows"), topics.slice(0, SHOWN_MAX).map(settingsRow));
  at("setting-table").hidden = !topics.length;
  const some = topics.length > SHOWN_MAX ? `${SHOWN_MAX} of ${counted(topics.length, "topic")}; open another to see its settings. ` : "";
  const none = opened ? "The relay does not carry this topic." : "No topic has settings of its own.";
  say("settings-note", topics.length ? `${some}Below a value is its source, unless it is the default. luxrelay topic set changes them at all relays.` : none);
});

export function openSettings(topic) {
  opened = topic;
  showSettings();
}

at("settings").addEventListener("toggle", () => showSettings());
