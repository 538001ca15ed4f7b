// The consumer groups: how far each is behind, and which job holds it up.

import { ago, at, counted, make, numberCell, say, span, topicLink, update, visible, whole } from "./dom.js";

const KEY_CHARS_MAX = 80;

/** Returns how a group is doing, and whether that is good, doubtful or bad. */
function condition(group) {
  if (group.owner === "user") return ["An end user's", "idle"];
  if (group.overdue) return ["Job may hang", "bad"];
  if (group.blocked) return ["Blocked", "bad"];
  if (group.parkedKeys) return [counted(group.parkedKeys, "parked key"), "bad"];
  if (!group.members && group.peerMembers) return ["At a peer", "good"];
  if (!group.members) return ["No members", group.due ? "waiting" : "idle"];
  return [group.lag > group.delayed ? "Working" : "Up to date", "good"];
}

function whereabouts(job, group) {
  if (job.holder !== null) return `held by ${job.holder || "a member"} for ${span(job.heldMs / 1000)}`;
  if (job.isParked) return "parked behind a dead letter";
  if (job.attempts) return `waiting after ${counted(job.attempts, "failed attempt")}`;
  return !group.coordinator && !group.members && group.peerMembers ? "a peer's dashboard shows who holds it" : "waiting";
}

function keyText(key) {
  return visible(key.length > KEY_CHARS_MAX ? key.slice(0, KEY_CHARS_MAX) + "…" : key);
}

/** Returns the first blocked job, by its record key if it has one, and the cause. */
function blockedNote({ blocked, blockedBy: [{ key, seq, detail }] }) {
  const more = blocked > 1 ? ` (and ${whole.format(blocked - 1)} more)` : "";
  const where = key ? `the record key ${keyText(key)}` : `message ${seq}`;
  return make("div", "blocked", `Blocked at ${where}${more}`, make("small", "", visible(detail)));
}

/** Returns the keys that have been parked longest, each as a link to its dead letter. */
function parkedList({ parked, parkedKeys, deadLetters, deadLettersId }, now) {
  const items = parked.map(({ key, parkedAt, letterCursor, jobs, hasUnreadJobs }) => {
    const name = key === null ? "a key whose dead letter is gone" : keyText(key);
    const behind = `${hasUnreadJobs ? "at least " : ""}${counted(jobs, "job")} behind it`;
    return make("li", "", topicLink(deadLetters, deadLettersId, name, letterCursor), make("small", "", `parked ${ago(parkedAt, now)}, ${behind}`));
  });
  if (parkedKeys > parked.length) items.push(make("li", "", make("small", "", `and ${whole.format(parkedKeys - parked.length)} more`)));
  return make("ul", "parked", ...items);
}

function jobCell(group, now) {
  const { oldest, overdue } = group, cell = make("td", "job");
  // The job that hangs need not be the oldest: an older one may wait for a member.
  for (const job of overdue && overdue.contentId !== oldest?.contentId ? [oldest, overdue] : [oldest]) {
    if (!job) continue;
    const link = topicLink(group.topic, group.topicId, `${span(job.ageMs / 1000)} old`, job.cursor);
    cell.append(make("div", "", link, make("small", "", whereabouts(job, group))));
  }
  if (group.blocked) cell.append(blockedNote(group));
  if (group.parkedKeys) cell.append(parkedList(group, now));
  if (!cell.children.length) cell.append("–");
  return cell;
}

function deadLetterCell(group) {
  if (!group.deadLettered || !group.deadLetters) return numberCell(group.deadLettered);
  const { openLetters: open, deadLettered: all } = group, bound = open && group.hasUnreadLetters ? "at most " : "";
  const link = topicLink(group.deadLetters, group.deadLettersId, bound + whole.format(open));
  link.setAttribute("aria-label", `${bound}${counted(open, "open dead letter")} of ${group.group}`);
  const cell = make("td", open ? "n warn" : "n", link);
  if (open < all) cell.append(make("small", "", `${whole.format(all - open)} retried, skipped or expired`));
  return cell;
}

function groupRow(group, now) {
  const [text, state] = condition(group), pill = make("span", "pill", text);
  pill.dataset.state = state;
  const name = make("th", "name", make("b", "", group.group), make("small", "", topicLink(group.topic, group.topicId)));
  name.scope = "row";
  const members = numberCell(group.members + group.peerMembers);
  return make("tr", "", name, make("td", "", pill), numberCell(group.lag), jobCell(group, now), deadLetterCell(group), members, numberCell(group.redelivered), numberCell(group.expired, group.expired));
}

export function showGroups({ groups, groupsTotal, ms }) {
  // Not by lag, or the rows would move under the pointer every second.
  const isBad = (group) => Number(condition(group)[1] === "bad");
  groups.sort((a, b) => isBad(b) - isBad(a) || a.topic.localeCompare(b.topic) || a.group.localeCompare(b.group));
  update(at("group-rows"), groups.map((group) => groupRow(group, ms)));
  at("group-table").hidden = !groups.length;
  const some = groupsTotal > groups.length ? ` These are the ${groups.length} of ${whole.format(groupsTotal)} groups that are furthest behind.` : "";
  const parks = groups.some(({ parkedKeys }) => parkedKeys) ? " The jobs of a parked key wait until its dead letter is retried or skipped." : "";
  say("groups-note", groups.length ? "Lag is the number of stored jobs that are not finished." + some + parks : "None yet. A group appears when its first worker joins.");
}
