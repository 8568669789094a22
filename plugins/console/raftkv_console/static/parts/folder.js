// Lists one page of a folder, now or at an older revision.

import { get } from "../lib/api.js";
import { field, shown } from "../lib/bytes.js";
import { el, fill } from "../lib/dom.js";
import { clock, count } from "../lib/format.js";
import { lazily } from "../lib/lazy.js";
import { mayUsePrefix, readableParts } from "../lib/session.js";
import { icon } from "./icons.js";
import { excerpt } from "./value.js";
import { badge, link, muted, table, tableRow } from "./widgets.js";

const PAGE_ROWS = 100;
const COUNT_TIMEOUT_S = 10;

const TITLES = ["Name", "Value", "Writer", "Revision"];

export function entryLink(target, kind, name) {
  return el("a", { href: target, class: `entry ${kind}` }, icon(kind), el("span", { class: "key" }, name));
}

/**
 * Renders the table row of a key. `row` is the key's entry in a list response, if available, and may lack the value.
 * `wanted` is a search text to highlight in the value.
 */
export function keyRow(target, name, row = {}, wanted = "") {
  const value = "value" in row || "value_base64" in row ? excerpt(row, wanted) : null;
  const holds = value && el("div", { class: "holds" }, value, row.lease && badge("leased"));
  const revision = row.mod_revision && muted(String(row.mod_revision));
  return tableRow(TITLES, [entryLink(target, "file", name), holds, row.writer, revision]);
}

export function entriesTable(rows) {
  return table(TITLES, el("tbody", {}, rows), "entries");
}

/** Fetches one page of a folder. If the user may not read all of it, lists their permitted keys and prefixes. */
async function readPage({ prefix, after, revision }, signal) {
  if (!mayUsePrefix("read", prefix)) {
    const parts = readableParts(prefix);
    const folders = parts.filter((part) => part.isPrefix).map((part) => part.start);
    return { folders, keys: parts.filter((part) => !part.isPrefix).map((part) => [part.start]) };
  }
  const page = await get("/v1/kv", { prefix, after, revision, delimiter: "/", limit: PAGE_ROWS }, signal);
  return {
    folders: page.folders.map((row) => field(row, "key")),
    keys: page.rows.map((row) => [field(row, "key"), row]),
    after: page.more ? field(page, "after") : undefined,
  };
}

export async function countKeys(prefix, revision, signal) {
  const parameters = { prefix, revision, count: true, limit: 0, timeout_s: COUNT_TIMEOUT_S };
  return (await get("/v1/kv", parameters, signal)).count;
}

/** Counts a folder's keys only when it scrolls into view, because a count reads every key. */
function countWhenSeen(cells, revision, signal) {
  const whenSeen = lazily(signal);
  for (const [cell, folder] of cells) {
    whenSeen(
      cell,
      async () => fill(cell, count(await countKeys(folder, revision, signal), "key")),
      (error) => fill(cell, el("span", { title: error.message }, "not counted")),
    );
  }
}

/**
 * Renders one page of a folder, or returns null if the folder is empty. `place` is `{prefix, after, revision}`.
 * `links` has functions that return the URL of a `folder`, a `key` and a `page`.
 */
export async function folderTable(place, links, signal) {
  const { folders, keys, after } = await readPage(place, signal);
  if (!folders.length && !keys.length && place.after === undefined) return null;
  const nameOf = (path) => shown(path.slice(place.prefix.lastIndexOf("/") + 1));
  const cells = new Map(folders.map((folder) => [muted("…"), folder]));
  const rows = [
    [...cells].map(([cell, folder]) =>
      tableRow(TITLES, [entryLink(links.folder(folder), "folder", nameOf(folder)), cell, "", ""]),
    ),
    keys.map(([key, row]) => keyRow(links.key(key), nameOf(key) || shown(key), row)),
  ];
  countWhenSeen(cells, place.revision, signal);
  const foot = [
    place.revision === undefined && muted(`As of ${clock(new Date())}`),
    place.after !== undefined && link(links.page(), "First page", "button"),
    after !== undefined && link(links.page(after), "Next page", "button"),
  ];
  return [entriesTable(rows), foot.some(Boolean) && el("div", { class: "card-foot" }, foot)];
}
