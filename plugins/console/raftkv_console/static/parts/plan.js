// Previews a change of many keys, executes it, and offers to undo it.

import { shown } from "../lib/bytes.js";
import { el, fill } from "../lib/dom.js";
import { count, number } from "../lib/format.js";
import { fitsOneTransaction, planUndo, Writer } from "../lib/plans.js";
import { looksSecret } from "../lib/secrets.js";
import { difference } from "./difference.js";
import { showError } from "./outcomes.js";
import { badge, button, confirm, muted, toast } from "./widgets.js";

const SHOWN_MAX = 50;
export const TONES = { created: "ok", changed: "note", deleted: "critical" };

export function kindOf({ seen, wanted }) {
  return wanted.value === null ? "deleted" : seen.value === null ? "created" : "changed";
}

export function kindBadge(kind) {
  return badge(kind, TONES[kind]);
}

/** Renders a write as a row that expands to show its diff. The elements in `more` follow the key's name. */
export function writeRow(write, ...more) {
  const { key, seen, wanted } = write;
  const summary = el("summary", {}, kindBadge(kindOf(write)), el("span", { class: "key" }, shown(key)), more);
  const details = el("details", {}, summary);
  details.addEventListener("toggle", () => details.append(difference(seen.value, wanted.value)), { once: true });
  return details;
}

export function writeRows(writes, limit = SHOWN_MAX) {
  const hidden = writes.length - limit;
  const rows = writes.slice(0, limit).map((write) => writeRow(write));
  const isSecret = ({ key, seen, wanted }) => looksSecret(key, seen.value) || looksSecret(key, wanted.value);
  if (writes.length === 1) rows[0].open = !isSecret(writes[0]);
  return [rows, hidden > 0 && el("div", { class: "card-foot" }, muted(`And ${count(hidden, "more key")}.`))];
}

export function consequences(plan) {
  const writes = plan.steps.flat();
  const { created, changed, deleted } = Object.groupBy(writes, kindOf);
  const lost = writes.filter(({ seen }) => seen.lease).length;
  const lines = [
    created && `Creates ${count(created.length, "key")}.`,
    changed && `Changes ${count(changed.length, "key")}.`,
    deleted && `Deletes ${count(deleted.length, "key")}.`,
    plan.newer && el("strong", { class: "fault" }, `This also reverts later changes of ${count(plan.newer, "key")}.`),
    lost && el("strong", { class: "fault" }, `No undo brings back the ${count(lost, "key")} with a lease.`),
    plan.unchanged && `Leaves ${count(plan.unchanged, "key")} alone, already as wanted.`,
    plan.leased && `Leaves ${count(plan.leased, "key")} with a lease alone.`,
    !fitsOneTransaction(plan) && "Takes several transactions, so readers may see it half done.",
  ];
  return el(
    "ul",
    { class: "consequences" },
    lines.map((line) => line && el("li", {}, line)),
  );
}

/** Executes a plan, and shows its progress or error in the element `place`. Calls `finish` on success. */
export function carryOut(place, plan, finish) {
  const writer = new Writer(plan);
  const progress = () => `${number(writer.done)} of ${count(plan.steps.length, "key")} done.`;
  const stay = (event) => event.preventDefault();
  const run = async () => {
    const status = el("p", { class: "muted", role: "status" }, "Writing…");
    fill(place, status);
    status.scrollIntoView({ block: "nearest" });
    addEventListener("beforeunload", stay);
    try {
      await writer.run(() => fill(status, progress()));
    } catch (error) {
      const undoPart = () => undo(place, plan.steps.slice(0, writer.done).flat(), () => fill(place));
      const mayContinue = error.retryable || error.isUnknown; // the failed transaction may have been applied
      const part =
        writer.done > 0 &&
        el("p", { class: "actions" }, progress(), !mayContinue && button("Undo that part", undoPart));
      showError(place, error, run, part);
      return;
    } finally {
      removeEventListener("beforeunload", stay);
    }
    fill(place);
    await finish();
  };
  return run();
}

/** Previews the undo of `writes`, and executes it if the user confirms. `writes` may be a promise. */
export async function undo(place, writes, finish) {
  let plan;
  try {
    plan = await planUndo(await writes);
  } catch (error) {
    showError(place, error);
    return;
  }
  if (!place.isConnected) return;
  if (!plan.steps.length) {
    toast(plan.leased ? "Keys with a lease are left alone." : "The keys are already as they were before.");
    return;
  }
  const preview = el("div", { class: "card" }, writeRows(plan.steps.flat(), 5));
  if (!(await confirm("Undo this change?", "Undo", consequences(plan), preview))) return;
  await carryOut(place, plan, () => {
    toast("Undone.");
    if (place.isConnected) finish();
  });
}
