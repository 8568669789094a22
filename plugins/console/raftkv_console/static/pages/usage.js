// The Usage page: traffic by user, as in `raftkv top`; quotas; and space by folder, as in `raftkv du`.

import { get, paced, rest } from "../lib/api.js";
import { field, percentDecoded, shown, visible } from "../lib/bytes.js";
import { el, fill, update } from "../lib/dom.js";
import { clock, count, number, size } from "../lib/format.js";
import { href } from "../lib/routes.js";
import { folderOf, mayUsePrefix, me, readableParts } from "../lib/session.js";
import { entryLink } from "../parts/folder.js";
import { editQuota, editRates, prefixName } from "../parts/limits.js";
import { attempt, keepFresh, load, showPollError } from "../parts/outcomes.js";
import { badge, button, card, empty, heading, link, muted, table, tableRow } from "../parts/widgets.js";

const RETRY_INTERVAL_MS = 2000;
const ROWS_MAX = 50;
const FOLDERS_MAX = 20_000;
const WARNING_SHARE = 0.8;

const bytes = (amount) => size(Math.round(amount));

function shareOf(used, most) {
  if (typeof most !== "number") return 0;
  return most ? used / most : 1;
}

/** Renders the amount `used`. If there is a limit `most`, also shows that limit and a progress bar. */
function gauge(used, most, format = number) {
  if (typeof most !== "number") return format(used);
  const share = shareOf(used, most);
  const tone = share >= 1 ? "critical" : share >= WARNING_SHARE && "warning";
  const bar = el("progress", { class: tone, value: Math.min(1, share).toFixed(2), "aria-hidden": "true" });
  return el("span", {}, format(used), " ", muted(`of ${format(most)}`), bar);
}

/** Renders the first ROWS_MAX rows as a table. Admins get an extra column with `action(row)`. */
function listing(titles, rows, cellsOf, action) {
  const hasAction = me.admin && action;
  const columns = hasAction ? [...titles, "Limits"] : titles;
  const body = rows
    .slice(0, ROWS_MAX)
    .map((row) => tableRow(columns, [...cellsOf(row), ...(hasAction ? [action(row)] : [])]));
  const more = rows.length - ROWS_MAX;
  return (
    rows.length > 0 && [
      table(columns, el("tbody", {}, body), `usage ${hasAction ? "editable" : ""}`),
      more > 0 && el("div", { class: "card-foot muted" }, `and ${number(more)} more`),
    ]
  );
}

function trafficCards(top, limit) {
  const callers = listing(
    ["Caller", "Writes/s", "Written/s", "Reads/s", "Refused/s", "Watches", "Leases"],
    top.callers,
    (row) => [
      row.name ? el("strong", {}, visible(row.name)) : visible(row.address) || muted("others"),
      gauge(row.writes, row.limits.writes),
      gauge(row.write_bytes, row.limits.write_bytes, bytes),
      gauge(row.reads, row.limits.reads),
      row.refusals ? badge(number(row.refusals), "critical") : "0",
      gauge(row.watches, row.limits.watches),
      // The node counts leases only for users.
      row.name ? gauge(row.leases, row.limits.leases) : muted("not counted"),
    ],
    ({ name }) => name && button("Edit", () => limit(name), "quiet", `Limits of ${name}`),
  );
  const prefixes = listing(["Prefix", "Writes/s", "Written/s", "Reads/s"], top.prefixes, (row) => [
    row.prefix ? el("span", { class: "key" }, visible(row.prefix)) : muted("others"),
    number(row.writes),
    bytes(row.write_bytes),
    number(row.reads),
  ]);
  const missing = top.missing.map(({ node_id: id, reason }) =>
    el("div", { class: "card-foot fault" }, `Without ${id}: ${reason}.`),
  );
  const about = `${callers ? "All nodes" : "None"} in the last ${top.window_s} s`;
  return [
    card("Traffic", [muted(about), me.admin && button("Limit a user", () => limit(), "chip")], callers, missing),
    prefixes && card("Busiest prefixes", null, prefixes),
  ];
}

function quotasCard(quotas, limit) {
  const fullness = (row) => Math.max(shareOf(row.keys, row.keys_max), shareOf(row.bytes, row.bytes_max));
  const rows = listing(
    ["Prefix", "Size", "Keys"],
    quotas.toSorted((one, other) => fullness(other) - fullness(one)),
    (row) => [
      [el("span", { class: "key" }, prefixName(row.prefix)), row.counting && badge("still counting", "note")],
      gauge(row.bytes, row.bytes_max, size),
      gauge(row.keys, row.keys_max),
    ],
    ({ prefix }) => button("Edit", () => limit(prefix), "quiet", `Edit the quota on ${prefixName(prefix)}`),
  );
  const extra = [muted(rows ? "Fullest first" : "None"), me.admin && button("Set a quota", () => limit(), "chip")];
  return card("Quotas", extra, rows);
}

/** Renders the usage by folder. `state` says how complete the count is, and `recount` is a button or null. */
function foldersCard(prefix, folders, { state, recount, limit }) {
  const total = folders.reduce((sum, row) => sum + row.bytes, 0);
  const keys = folders.reduce((sum, row) => sum + row.keys, 0);
  const rows = listing(
    ["Folder", "Size", "Keys"],
    folders.toSorted((one, other) => other.bytes - one.bytes),
    (row) => [
      row.prefix === prefix
        ? muted("in no folder")
        : entryLink(href("usage", { prefix: row.prefix }), "folder", shown(row.prefix.slice(prefix.length))),
      [size(row.bytes), el("progress", { value: row.bytes, max: total, "aria-hidden": "true" })],
      number(row.keys),
    ],
    (row) =>
      row.prefix !== prefix && button("Quota", () => limit(row.prefix), "quiet", `Quota on ${shown(row.prefix)}`),
  );
  const leftOut = !mayUsePrefix("read", prefix) && muted("Only the folders that your token may read are counted.");
  const summary = muted(`${size(total)} in ${count(keys, "key")}${state}`);
  return card("Folders", [summary, recount], rows, leftOut && el("div", { class: "card-foot" }, leftOut));
}

/** Fetches one page of `/v1/usage`, and retries while the user is rate-limited. */
async function readPage(prefix, after, signal) {
  for (;;) {
    try {
      return await get("/v1/usage", { prefix, after }, signal);
    } catch (error) {
      if (error.status !== 429) throw error;
      await rest(RETRY_INTERVAL_MS, signal);
    }
  }
}

function readableFolders(prefix) {
  return readableParts(prefix).filter((part) => part.isPrefix);
}

/**
 * Sums the usage by folder, and calls `show` with the sums after each page. A user who may not read all of `prefix`
 * gets one row for each prefix that they may read. Returns `{rows, isComplete}`.
 */
async function countFolders(prefix, show, signal) {
  const isWhole = mayUsePrefix("read", prefix);
  const sums = new Map();
  for (const { start } of readableFolders(prefix)) {
    let after;
    do {
      const page = await paced(() => readPage(start, after, signal), 0, signal);
      for (const row of page.folders) {
        const folder = isWhole ? field(row, "prefix") : start;
        const sum = sums.get(folder) ?? { keys: 0, bytes: 0 };
        sums.set(folder, { prefix: folder, keys: sum.keys + row.keys, bytes: sum.bytes + row.bytes });
      }
      after = page.next && percentDecoded(page.next.match(/[?&]after=([^&]*)/)[1]);
      if (after && sums.size >= FOLDERS_MAX) return { rows: [...sums.values()], isComplete: false };
      show([...sums.values()]);
    } while (after);
  }
  return { rows: [...sums.values()], isComplete: true };
}

/** Returns the elements for the usage by folder. A count reads every key, so it is repeated only on request. */
function folderUsage(prefix, limit, signal) {
  if (!readableFolders(prefix).length) {
    return [card("Folders", null, empty("locks", "Your token may read no folder here, so nothing is counted"))];
  }
  const [problem, place] = [el("div"), el("div", { class: "ages" })];
  const start = () => load(problem, countAll, signal);

  async function countAll() {
    const began = new Date();
    const show = (rows, state, recount) => update(place, foldersCard(prefix, rows, { state, recount, limit }));
    update(place, card("Folders", muted("Counting…")));
    try {
      const { rows, isComplete } = await countFolders(prefix, (some) => show(some, " so far"), signal);
      const state = isComplete ? `, as of ${clock(began)}` : ", then too many folders: use raftkv du";
      show(rows, state, button("Count again", start, "chip"));
    } catch (error) {
      fill(place);
      throw error;
    }
  }

  start();
  return [problem, place];
}

export async function usagePage(root, { prefix: name = "" }, signal) {
  const prefix = folderOf(name);
  const problem = el("div");
  const [traffic, limits] = [el("div", { class: "stack ages" }), el("div", { class: "ages" })];
  const above = prefix && el("nav", { class: "path", "aria-label": "Back" }, link(href("usage"), "Usage"));
  const title = prefix ? ["Usage of ", el("span", { class: "key" }, shown(prefix))] : "Usage";
  const below = me.admin ? "Who uses how much, and their limits." : "What you use, and your limits.";
  root.append(heading(title, { above, below }), problem, traffic, limits);

  // Buttons are reused across refreshes, so they look up their row's current data when clicked.
  let [top, quotas] = [null, []];
  const afterEdit = () => attempt(problem, refresh);
  const limitName = (name) => editRates(top.callers.find((row) => row.name === name)).then(afterEdit);
  const quotaOf = (start) => quotas.find((row) => row.prefix === start);
  const limitPrefix = (start) => editQuota(start, quotaOf(start)).then(afterEdit);

  async function refreshTraffic() {
    top = await get("/v1/top", {}, signal);
    update(traffic, trafficCards(top, limitName));
  }

  async function refreshQuotas() {
    const all = (await get("/v1/quotas", {}, signal)).quotas.map((row) => ({ ...row, prefix: field(row, "prefix") }));
    quotas = all.filter((row) => row.prefix.startsWith(prefix) || prefix.startsWith(row.prefix));
    update(limits, quotasCard(quotas, limitPrefix));
  }

  const refresh = () => Promise.all([refreshQuotas(), prefix || refreshTraffic()]);
  // A rate-limited user can still see their traffic, so an error does not fail the whole page.
  await refresh().catch((error) => showPollError(problem, error));
  root.append(...folderUsage(prefix, limitPrefix, signal));
  keepFresh(problem, refresh, signal);
}
