// The History page: the latest changes, the versions of a key, or a folder at an earlier time.

import { get } from "../lib/api.js";
import { fromText, shown, textOf } from "../lib/bytes.js";
import { oldestRevision } from "../lib/changes.js";
import { el } from "../lib/dom.js";
import { moment, size } from "../lib/format.js";
import { go, href } from "../lib/routes.js";
import { looksSecret } from "../lib/secrets.js";
import { folderOf, mayUsePrefix, mayWrite, ownFolders } from "../lib/session.js";
import { MISSING, readHistory, readKey } from "../lib/store.js";
import { change } from "../parts/change.js";
import { difference } from "../parts/difference.js";
import { folderTable } from "../parts/folder.js";
import { latestChanges } from "../parts/latest.js";
import { revertCard } from "../parts/revert.js";
import { masked, valueView } from "../parts/value.js";
import {
  badge,
  button,
  card,
  confirm,
  empty,
  form,
  heading,
  input,
  labelled,
  link,
  muted,
  pathHeading,
  submit,
  when,
} from "../parts/widgets.js";

const PAGE_VERSIONS = 20;
const SHORTCUTS = { "5 minutes ago": 300_000, "An hour ago": 3_600_000, "A day ago": 86_400_000 };

/** Returns `view`, which shows the given versions of a key, or a mask for it if one of them looks secret. */
function maskedIfSecret(key, versions, view) {
  return versions.some((version) => looksSecret(key, version?.value)) ? masked(view) : view;
}

/** Renders one version of a key as a diff from `previous`, which is undefined if that version is unavailable. */
function versionCard(key, version, previous, action) {
  const isNew = version.number === 1;
  const [verb, kind] =
    version.value === null ? ["deleted", "critical"] : isNew ? ["created", "ok"] : ["changed", "note"];
  const before = isNew ? MISSING : previous;
  const body = before
    ? difference(before.value, version.value)
    : version.value !== null && valueView(version.value).body;
  const head = el(
    "div",
    { class: "card-head" },
    el("h2", {}, `Revision ${version.revision}`),
    badge(verb, kind),
    version.writer && el("span", {}, "by ", el("strong", {}, version.writer)),
    version.time && when(version.time),
    el("span", { class: "end" }, version.value !== null && muted(size(version.value.length)), action),
  );
  return el("li", { class: kind }, card(null, null, head, body && maskedIfSecret(key, [version, before], body)));
}

async function keyHistory(root, { key, before }, signal) {
  const outcome = el("div");
  const actions = link(href("key", { key }), "Current value", "button");
  root.append(pathHeading(key, { below: "The kept versions of this key, newest first.", actions }), outcome);
  const { versions, more, compacted } = await readHistory(key, { before, limit: PAGE_VERSIONS + 1 }, signal);
  if (!versions.length) {
    root.append(
      card(
        null,
        null,
        empty("history", "No version is kept", "The key never existed, or was deleted before the history begins."),
      ),
    );
    return;
  }
  const current = before === undefined ? versions[0] : await readKey(key, signal);
  const bringBack = async (version) => {
    const text = el("p", {}, "Its value becomes a new version of the key:");
    const agreed = await confirm(
      `Restore revision ${version.revision}?`,
      "Restore",
      text,
      maskedIfSecret(key, [current, version], difference(current.value, version.value)),
    );
    if (agreed) await change(outcome, key, current, () => version);
  };
  const actionFor = (version) => {
    if (version.revision === current.revision) return badge("current");
    // Restoring a leased version to a key that has no lease now would make the value permanent.
    const mayReturn = version.value !== null && mayWrite(key) && (!version.lease || current.lease);
    return mayReturn && button("Restore", () => bringBack(version), "", `Restore revision ${version.revision}`);
  };
  const listed = more && versions.length > 1 ? versions.slice(0, -1) : versions; // the last is only a diff's base
  const end = more
    ? link(href("history", { key, before: listed.at(-1).revision }), "Older versions", "button")
    : compacted > 0 && muted(`The history begins at revision ${compacted}. Older versions are only in backups.`);
  const cards = listed.map((version, index) => versionCard(key, version, versions[index + 1], actionFor(version)));
  root.append(el("ol", { class: "timeline" }, cards), el("p", {}, end));
}

/** Formats a date as the value of a `datetime-local` input. */
function localTime(date) {
  return new Date(date - date.getTimezoneOffset() * 60_000).toISOString().slice(0, 19);
}

function folderForm(prefix, time, revision) {
  const text = textOf(prefix) ?? shown(prefix);
  const folder = input({ value: text, class: "key", placeholder: "all keys" });
  const date = input({ type: "datetime-local", step: 1, value: time && localTime(time) });
  const number = input({ inputmode: "numeric", pattern: "[0-9]+", value: revision });
  const show = (at) =>
    go(href("history", { prefix: folder.value === text ? prefix : folderOf(fromText(folder.value.trim())), ...at }));
  date.addEventListener("input", () => {
    number.value = "";
  });
  number.addEventListener("input", () => {
    date.value = "";
  });
  const shortcuts = Object.entries(SHORTCUTS).map(([name, ms]) =>
    button(name, () => show({ time: new Date(Date.now() - ms).toISOString() }), "chip"),
  );
  const others = ownFolders().filter((each) => each && each !== prefix);
  const folders = others.map((each) => link(href("history", { prefix: each }), shown(each), "button chip key"));
  return form(
    { class: "padded stack" },
    () =>
      show(number.value ? { revision: number.value } : date.value && { time: new Date(date.value).toISOString() }),
    el(
      "div",
      { class: "fields" },
      labelled("Folder", folder, "wide"),
      labelled("As it was at", date),
      labelled("Or at revision", number),
      submit("Show", "primary"),
    ),
    el("div", { class: "actions" }, shortcuts, folders),
  );
}

function keyForm() {
  const field = input({ required: true, class: "key" });
  return form(
    { class: "padded fields" },
    () => go(href("history", { key: fromText(field.value) })),
    labelled("Or the versions of one key", field, "wide"),
    submit("Show versions"),
  );
}

async function latestHistory(root, { prefix = ownFolders()[0] ?? "", before, jobs }, signal) {
  const below = prefix
    ? ["The latest changes in ", el("span", { class: "key" }, shown(prefix))]
    : "The latest changes";
  const summary = el("summary", {}, "Choose a folder, an earlier time, or a key");
  const mayRead = mayUsePrefix("read", prefix);
  root.append(
    heading("History", { below: [below, before ? ` before revision ${Number(before)}` : "", ", newest first."] }),
    el("details", { class: "card", open: !mayRead }, summary, folderForm(prefix), keyForm()),
  );
  if (mayRead || prefix) root.append(...(await latestChanges(prefix, { before, jobs }, signal)));
}

/** Says that a time or revision is older than the history, and links to the `oldest` revision that it has. */
function beforeHistory(prefix, oldest) {
  const why = oldest ? "Older states are only in backups. " : "The store did not exist yet, or had no changes. ";
  const earliest = link(href("history", { prefix, revision: oldest }), "Show the earliest state");
  return card(null, null, empty("history", "The history does not reach back that far", why, earliest));
}

async function folderHistory(root, { prefix: name = ownFolders()[0] ?? "", time, revision, after }, signal) {
  const prefix = folderOf(name);
  const date = time === undefined || Number.isNaN(Date.parse(time)) ? undefined : new Date(time);
  const actions = link(href("history", { prefix }), "Latest changes", "button");
  root.append(
    heading("History", { below: "See a folder as it was, and restore it.", actions }),
    card(null, null, folderForm(prefix, date, revision)),
  );
  try {
    root.append(...(await earlierFolder(prefix, { time, date, revision, after }, signal)));
  } catch (error) {
    if (error.code !== "compacted") throw error;
    root.append(beforeHistory(prefix, await oldestRevision(prefix, signal)));
  }
}

/** Returns the cards that show a folder at an earlier `time` or `revision`, and how it has changed since. */
async function earlierFolder(prefix, { time, date, revision, after }, signal) {
  const found = revision === undefined ? await get("/v1/revision", { time }, signal) : { revision };
  const at = found.revision;
  const links = {
    folder: (folder) => href("history", { prefix: folder, time, revision }),
    key: (key) => href("history", { key, before: Number(at) + 1 }),
    page: (last) => href("history", { prefix, time, revision, after: last }),
  };
  const listing = await folderTable({ prefix, after, revision: at }, links, signal);
  const title = date ? `As it was on ${moment(date)}` : "As it was";
  const caveat = found.ambiguous ? "; that time is ambiguous, as a clock was wrong" : "";
  return [
    ...(mayUsePrefix("read", prefix) ? revertCard(prefix, at, signal) : []),
    card(title, muted(`revision ${at}${caveat}`), listing ?? empty("folder", "The folder had no keys then")),
  ];
}

export function historyPage(root, parameters, signal) {
  if (parameters.key !== undefined) return keyHistory(root, parameters, signal);
  const isEarlier = parameters.time !== undefined || parameters.revision !== undefined;
  return (isEarlier ? folderHistory : latestHistory)(root, parameters, signal);
}
