// The page of one key: its value, writer and time of change. The editor is in `edit.js`.

import { repeat } from "../lib/api.js";
import { shown, textOf, toArray } from "../lib/bytes.js";
import { el, fill } from "../lib/dom.js";
import { moment, size, span } from "../lib/format.js";
import { href } from "../lib/routes.js";
import { mayWrite, me } from "../lib/session.js";
import { MISSING, readHistory, readTimeLeft } from "../lib/store.js";
import { change } from "../parts/change.js";
import { download, valueView } from "../parts/value.js";
import { button, card, confirm, copy, empty, facts, link, muted, pathHeading, when } from "../parts/widgets.js";

const TIME_LEFT_INTERVAL_MS = 2000;

/** Says that a key does not exist. `previous` is its version before the deletion, if the history has that. */
function absence(version, previous) {
  if (version === MISSING) return empty("file", "There is no such key", "The history has no version of it either.");
  const details = [version.writer && `by ${version.writer}`, version.time && `on ${moment(version.time)}`];
  const text = ["It was deleted", ...details, `at revision ${version.revision}.`].filter(Boolean).join(" ");
  const mayRestore = previous !== undefined && !previous.lease;
  return empty("history", "This key is deleted", text, mayRestore && " Its history can restore it.");
}

function leaseOf(key, { lease, writer }, signal) {
  const left = muted("");
  const refresh = () =>
    readTimeLeft(key, signal).then(
      (seconds) => fill(left, seconds !== null && `(${span(seconds)} left)`),
      (error) => fill(left, error.status === 404 ? "(the key is gone)" : "(time left unknown)"),
    );
  refresh();
  repeat(refresh, TIME_LEFT_INTERVAL_MS, signal, () => {});
  const mayOpen = me.admin || writer === me.name;
  return [mayOpen ? link(href("locks", { lease }), lease, "key") : el("span", { class: "key" }, lease), " ", left];
}

function details(key, version, signal) {
  const { tabs, body } = valueView(version.value);
  const text = textOf(version.value);
  const tools = [
    text !== null && button("Copy", () => copy(text), "quiet", "Copy the value"),
    button("Download", () => download(toArray(version.value), shown(key).split("/").at(-1) || "value"), "quiet"),
  ];
  const about = facts([
    ["Changed", version.time ? when(version.time) : muted("time not recorded")],
    ["Writer", version.writer ?? muted("no user")],
    ["Size", size(version.value.length)],
    ["Content type", version.contentType],
    ["Lease", version.lease ? leaseOf(key, version, signal) : muted("none")],
    ["Revision", [String(version.revision), " ", muted(`(created at ${version.created})`)]],
    ["Version", String(version.number)],
  ]);
  return el("div", { class: "with-aside" }, card("Value", [tools, tabs], body), card("Details", null, about));
}

export async function keyPage(root, { key = "" }, signal) {
  const [version = MISSING, previous] = (await readHistory(key, { limit: 2 }, signal)).versions;
  const exists = version.value !== null;
  const outcome = el("div");
  const remove = async () => {
    const text = version.lease
      ? el("p", { class: "fault" }, "The history cannot restore it, because it has a lease or a time to live.")
      : el("p", {}, "You can restore it for as long as the history keeps this version.");
    if (await confirm(`Delete ${shown(key)}?`, "Delete", text)) await change(outcome, key, version, () => MISSING);
  };
  const actions = [
    version !== MISSING && link(href("history", { key }), "History", "button"),
    mayWrite(key) && [
      exists && link(href("folder", { key, action: "rename" }), "Rename", "button"),
      exists && button("Delete", remove, "danger"),
      link(href("edit", { key }), exists ? "Edit" : "Create", "button primary"),
    ],
  ];
  root.append(
    pathHeading(key, { actions }),
    outcome,
    exists ? details(key, version, signal) : card(null, null, absence(version, previous)),
  );
}
