// Shows how a folder differs from an older revision, and reverts it to that revision.

import { get, newIdempotencyKey, paced, request } from "../lib/api.js";
import { field, shown } from "../lib/bytes.js";
import { el, fill } from "../lib/dom.js";
import { count, number } from "../lib/format.js";
import { go, href, query } from "../lib/routes.js";
import { mayUsePrefix } from "../lib/session.js";
import { MISSING, versionOf } from "../lib/store.js";
import { attempt, load, succeed } from "./outcomes.js";
import { kindOf, writeRow } from "./plan.js";
import { button, card, confirm, empty, link, muted, notice } from "./widgets.js";

const SHOWN_MAX = 50;

/** Fetches all pages of a revert's preview. Counts every change, but keeps only the first SHOWN_MAX. */
async function readPlan(prefix, to, report, signal) {
  const plan = { changes: [], created: 0, changed: 0, deleted: 0, total: 0, leased: 0, parts: 0 };
  const needed = { revisions: 0, bytes: 0 };
  const { quotas } = await paced(() => get("/v1/quotas", {}, signal), 0, signal);
  let next = `/v1/revert${query({ prefix, to })}`;
  while (next) {
    const part = await paced(() => get(next, {}, signal), 0, signal);
    plan.revision ??= part.revision;
    plan.changes.push(...part.changes.slice(0, SHOWN_MAX - plan.changes.length));
    for (const change of part.changes) plan[kindOf(writeOf(change))]++;
    plan.total += part.changes.length;
    plan.leased += part.leased.length;
    plan.parts++;
    plan.fullQuota ??= overfilledQuota(quotas, part.changes.map(writeOf));
    plan.fits = Object.keys(needed).every((unit) => needed[unit] <= part.history_room[unit]);
    for (const unit of Object.keys(needed)) needed[unit] += part.history_needed[unit];
    next = part.next;
    report(plan);
  }
  return plan;
}

/**
 * Adds the effect of reverting `writes` to the usage in `quotas`. Returns the prefix of the first quota that would be
 * exceeded, or undefined.
 */
function overfilledQuota(quotas, writes) {
  for (const quota of quotas.filter((each) => !each.counting)) {
    const prefix = field(quota, "prefix");
    const growth = { keys: 0, bytes: 0 };
    for (const { key, seen, wanted } of writes.filter((each) => each.key.startsWith(prefix))) {
      const keys = Number(seen.value !== null) - Number(wanted.value !== null);
      growth.keys += keys;
      growth.bytes += keys * key.length + (seen.value?.length ?? 0) - (wanted.value?.length ?? 0);
    }
    for (const [unit, amount] of Object.entries(growth)) {
      quota[unit] += amount;
      if (amount > 0 && quota[unit] > (quota[`${unit}_max`] ?? Number.POSITIVE_INFINITY)) return prefix;
    }
  }
  return undefined;
}

/** Converts an entry of the preview to a write from the key's old version (`seen`) to its current one (`wanted`). */
function writeOf(change) {
  const [seen, wanted] = [change.old, change.current].map((row) => (row ? versionOf(row) : MISSING));
  return { key: field(change, "key"), seen, wanted };
}

function changeRow(change) {
  return writeRow(writeOf(change), change.current?.writer && muted(`by ${change.current.writer}`));
}

function consequences(plan) {
  const lines = [
    plan.changed && `Sets ${count(plan.changed, "key")} to the old value.`,
    plan.deleted && `Creates ${count(plan.deleted, "deleted key")} again.`,
    plan.created && `Deletes ${count(plan.created, "key")} created since.`,
    plan.leased && `Leaves ${count(plan.leased, "key")} with a lease alone.`,
    plan.parts > 1 && `Takes ${plan.parts} transactions, so readers may see it half done.`,
  ];
  return el(
    "ul",
    {},
    lines.map((line) => line && el("li", {}, line)),
  );
}

/** Returns a function that executes the revert. After a failure, calling it again resumes at the failed request. */
function writerOf(prefix, to, plan, report) {
  const id = newIdempotencyKey();
  let [next, part, written] = [`/v1/revert${query({ prefix, to, revision: plan.revision })}`, 0, 0];
  return async () => {
    while (next && written < plan.total) {
      const { answer } = await request("POST", next, { headers: { "Idempotency-Key": `${id}-${part}` } });
      [next, part, written] = [answer.next, part + 1, written + answer.changed];
      report(`${number(written)} of ${count(plan.total, "key")} restored`);
    }
  };
}

function planView(prefix, to, plan, problem) {
  const leased = plan.leased > 0 && `Left out: ${count(plan.leased, "key")} with a lease.`;
  if (!plan.total) return card("Changes since", null, empty("ok", "The folder is as it was then", leased));
  const progress = el("span", { class: "muted", role: "status" }, `${count(plan.total, "key")}`);
  const write = writerOf(prefix, to, plan, (text) => fill(progress, text));
  const bringBack = async () => {
    const question = `Restore all keys${prefix && ` that begin with ${shown(prefix)}`} to revision ${to}?`;
    if (!(await confirm(question, "Restore", consequences(plan)))) return;
    await attempt(problem, async () => {
      await write().catch((error) => {
        // The plan is outdated, so every further attempt with it would fail too.
        if (error.code === "precondition_failed") restore.replaceWith(button("Compare again", () => go(), "primary"));
        throw error;
      });
      const before = link(href("history", { prefix, revision: plan.revision }), `revision ${plan.revision}`);
      const undoing = el("p", {}, "The history keeps the state before this restore, as ", before, ".");
      succeed(problem, href("keys", { prefix }), `Restored ${count(plan.total, "key")}`, undoing);
    });
  };
  const restore = button("Restore the folder", bringBack, "primary");
  const mayWrite = mayUsePrefix("write", prefix);
  if (mayWrite && !plan.fits) {
    const remedy = "An admin can raise history_revisions and history_bytes with raftkv settings.";
    fill(problem, notice("warning", "This restore exceeds the history limits", el("p", {}, remedy)));
  }
  const hasRoom = plan.fullQuota === undefined;
  if (mayWrite && !hasRoom) {
    const remedy = "Restore the folders that shrink first, or ask an admin to raise the quota.";
    fill(problem, notice("warning", `The quota on ${shown(plan.fullQuota)} would stop this`, el("p", {}, remedy)));
  }
  const hidden = plan.total - plan.changes.length;
  return card(
    "Changes since",
    [progress, mayWrite && plan.fits && hasRoom && restore],
    plan.changes.map(changeRow),
    (hidden > 0 || leased) &&
      el(
        "div",
        { class: "card-foot" },
        hidden > 0 && muted(`And ${count(hidden, "more key")}.`),
        leased && muted(leased),
      ),
  );
}

export function revertCard(prefix, to, signal) {
  const [problem, place] = [el("div"), el("div")];

  async function compare() {
    const comparing = new AbortController();
    const progress = muted("Comparing…");
    fill(place, card("Changes since", [progress, button("Stop", () => comparing.abort())]));
    const report = (plan) => fill(progress, `Comparing… ${count(plan.total, "key")} so far`);
    const either = AbortSignal.any([signal, comparing.signal]);
    const plan = await readPlan(prefix, to, report, either).finally(() => fill(place));
    fill(place, planView(prefix, to, plan, problem));
  }

  load(problem, compare, signal);
  return [problem, place];
}
