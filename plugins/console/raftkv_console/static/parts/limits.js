// The dialogs in which an admin sets a quota on a prefix, or the rate limits of a user.

import { request } from "../lib/api.js";
import { fromText, percentEncoded, shown } from "../lib/bytes.js";
import { el } from "../lib/dom.js";
import { query } from "../lib/routes.js";
import { attempt } from "./outcomes.js";
import { button, form, input, labelled, showDialog, submit, toast } from "./widgets.js";

const UNITS = ["", "KiB", "MiB", "GiB", "TiB"];
const QUOTA_LIMITS = { bytes_max: "Size", keys_max: "Keys" };
const RATE_LIMITS = {
  writes: "Writes a second",
  write_bytes: "Written size a second",
  reads: "Reads a second",
  watches: "Watches",
  leases: "Leases",
};

const isSize = (name) => name.includes("bytes");

/** Formats a limit for an input field. A size uses the largest unit that needs no rounding. */
function typed(name, limit) {
  if (typeof limit !== "number") return "";
  const power = isSize(name) && limit ? UNITS.findLastIndex((_unit, each) => limit % 1024 ** each === 0) : 0;
  return `${limit / 1024 ** power} ${UNITS[power]}`.trim();
}

/** Parses a limit from an input field, with the units of `raftkv quota set`. Returns null if the field is empty. */
function parsed(name, label, text) {
  if (!text) return null;
  const [, number, unit, isBinary] =
    text.match(isSize(name) ? /^(\d+(?:\.\d+)?) ?(?:([kmgt])(i?)b|b?)$/i : /^(\d+)$/) ?? [];
  const power = unit ? "kmgt".indexOf(unit.toLowerCase()) + 1 : 0;
  const limit = Math.round(number * (isBinary ? 1024 : 1000) ** power);
  if (Number.isSafeInteger(limit)) return limit;
  throw new Error(`${label}: type ${isSize(name) ? "a size such as 100 KiB or 1.5 GiB" : "a whole number"}`);
}

/** Opens a dialog for limits. `save` gets only the edited ones, to preserve another admin's concurrent changes. */
function edit({ title, hint, subject, labels, limits, save, remove }) {
  const dialog = el("dialog", { class: "limits", "aria-labelledby": "question" });
  const outcome = el("div");
  const boxes = Object.keys(labels).map((name) => [
    name,
    input({ value: typed(name, limits[name]), placeholder: "no limit" }),
  ]);
  const finish = (action, done) =>
    attempt(outcome, async () => {
      await action();
      toast(done);
      dialog.close();
    });
  const changes = () => {
    const edited = boxes.filter(([, box]) => box.value.trim() !== box.defaultValue);
    const hasNoLimit = boxes.every(([, box]) => !box.value.trim());
    if (hasNoLimit && remove) throw new Error("A quota needs a limit. To lift all limits, choose Remove quota");
    if (!edited.length) throw new Error(hasNoLimit ? "Type at least one limit" : "Change a limit, or choose Cancel");
    return Object.fromEntries(edited.map(([name, box]) => [name, parsed(name, labels[name], box.value.trim())]));
  };
  const fields = boxes.map(([name, box]) => labelled(labels[name], box));
  const actions = [
    remove && button("Remove quota", () => finish(remove, "The quota is removed."), "danger"),
    button("Cancel", () => dialog.close()),
    submit("Save", "primary"),
  ];
  dialog.append(
    el("h2", { id: "question" }, title),
    form(
      { class: "stack" },
      () => finish(() => save(changes()), "The limits are saved."),
      el("p", { class: "muted" }, hint),
      subject,
      el("div", { class: "fields" }, fields),
      outcome,
      el("div", { class: "actions" }, actions),
    ),
  );
  return showDialog(dialog);
}

export function prefixName(prefix) {
  return prefix ? shown(prefix) : "the whole store";
}

/** Returns a quota's prefix as a byte string. Throws if it would not match the keys that the admin means. */
function checkedPrefix(text) {
  if (text !== text.trim()) throw new Error("The prefix begins or ends with a space. Remove that space");
  if (text.endsWith("*")) throw new Error("A prefix is not a pattern. Leave out the star");
  return fromText(text);
}

/**
 * Opens the quota dialog, which prompts for `prefix` if none is given. `quota` is the prefix's row of `/v1/quotas`,
 * if it has a quota.
 */
export function editQuota(prefix, quota) {
  const box = input({ class: "key", required: true, placeholder: "red/" });
  const target = () => `/v1/quotas${query({ prefix: prefix ?? checkedPrefix(box.value) })}`;
  return edit({
    title: prefix === undefined ? "Set a quota" : `Quota on ${prefixName(prefix)}`,
    hint: "Writes that would grow beyond it are refused. Nothing is deleted.",
    subject: prefix === undefined && labelled("Prefix", box),
    labels: QUOTA_LIMITS,
    limits: quota ?? {},
    save: (body) => request("PUT", target(), { body }),
    remove: quota && (() => request("DELETE", target())),
  });
}

/** Opens the rate limit dialog for `caller`, a row of `/v1/top`. Without `caller`, it prompts for a user. */
export function editRates(caller) {
  const box = input({ required: true, placeholder: "red" });
  return edit({
    title: caller ? `Limits of ${caller.name}` : "Limit a user",
    hint: `Each node counts for itself. Admins are never limited.${caller ? "" : " An empty field changes nothing."}`,
    subject: !caller && labelled("User", box),
    labels: RATE_LIMITS,
    limits: caller?.limits ?? {},
    save: (body) => request("PATCH", `/v1/limits/${percentEncoded(fromText(caller?.name ?? box.value))}`, { body }),
  });
}
