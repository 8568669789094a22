// Locks, elections and semaphores with their holders and waiters, and leases.

import { get, request } from "../lib/api.js";
import { field, percentDecoded, percentEncoded, shown, visible } from "../lib/bytes.js";
import { el, update } from "../lib/dom.js";
import { ago, count, moment, span } from "../lib/format.js";
import { LeaseContents, readOwnLeases } from "../lib/leases.js";
import { go, href } from "../lib/routes.js";
import { mayUsePrefix, me, rules } from "../lib/session.js";
import { attempt, keepFresh } from "../parts/outcomes.js";
import {
  badge,
  button,
  card,
  confirm,
  empty,
  facts,
  heading,
  link,
  muted,
  table,
  tableRow,
  toast,
} from "../parts/widgets.js";

const PAGE_ROWS = 50;
const LISTED_MAX = 10;
/** The most keys that the node returns for one lease. */
const LEASE_KEYS_MAX = 1024;
const KINDS = {
  locks: { title: "Locks", one: "lock", holder: "Holder", none: "Nobody holds a lock" },
  elections: { title: "Elections", one: "election", holder: "Leader", none: "Nobody is campaigning" },
  semaphores: { title: "Semaphores", one: "semaphore", holder: "Holders", none: "Nobody holds a semaphore" },
};

/** Returns the queries, each `{prefix}` or `{name}`, for the locks of a `kind` that the user may read. */
function sourcesOf(kind) {
  const root = `${kind}/`;
  return rules().flatMap(({ start, isPrefix }) => {
    if (!isPrefix || !(start.startsWith(root) || root.startsWith(start))) return [];
    const [name, ...rest] = start.slice(root.length).split("/");
    if (!rest.length) return [{ prefix: name.replace(/%2F|%25/g, percentDecoded) }];
    return name && rest.join("/") === "" ? [{ name: name.replace(/%2F|%25/g, percentDecoded) }] : [];
  });
}

/**
 * Fetches one page of locks, elections or semaphores: `{names, next}`. `place` is the previous page's `next`, a
 * cursor that holds an index into `sourcesOf(kind)` and the name to continue after.
 */
async function readNames(kind, place, signal) {
  const [, first = 0, after] = place?.match(/^(\d+):(.*)$/s) ?? [];
  const names = [];
  for (const [index, { prefix, name }] of [...sourcesOf(kind).entries()].slice(Number(first))) {
    if (name) {
      const one = await get(`/v1/${kind}/${percentEncoded(name)}`, {}, signal);
      if (one.holders.length) names.push(one);
      continue;
    }
    const page = await get(
      `/v1/${kind}`,
      { prefix, limit: PAGE_ROWS, after: index === Number(first) ? after : undefined },
      signal,
    );
    names.push(...page.names);
    if (page.next) return { names, next: `${index}:${percentDecoded(page.next.match(/[?&]after=([^&]*)/)[1])}` };
  }
  return { names };
}

function claimant(claim) {
  return visible(claim.holder || claim.address) || `lease ${claim.lease}`;
}

function since(claim) {
  const date = new Date(1000 * claim.since);
  return claim.since > 0 && !Number.isNaN(+date) ? el("time", { title: moment(date) }, ago(date)) : muted("unknown");
}

function lines(claims, describe) {
  const more = claims.length - LISTED_MAX;
  return [
    claims.slice(0, LISTED_MAX).map((claim) => el("div", { class: "claim" }, describe(claim))),
    more > 0 && muted(`and ${more} more`),
  ];
}

function pager(parameters, name, next) {
  const links = [
    parameters[name] !== undefined &&
      link(href("locks", { ...parameters, [name]: undefined }), "First page", "button"),
    next !== undefined && link(href("locks", { ...parameters, [name]: next }), "Next page", "button"),
  ];
  return links.some(Boolean) && el("div", { class: "card-foot" }, links);
}

function namesTable(kind, names, endButton) {
  const titles = ["Name", KINDS[kind].holder, "Since", "Waiting", "Lease"];
  const rows = names.map(({ name, holders, waiting, problem }) =>
    tableRow(titles, [
      el("strong", { class: "key" }, visible(name)),
      problem
        ? [badge("blocked", "critical"), " ", problem]
        : lines(holders, (claim) => [claimant(claim), " ", claim.holder && muted(visible(claim.address))]),
      lines(holders, since),
      waiting.length ? lines(waiting, (claim) => [claimant(claim), " ", muted(since(claim))]) : muted("nobody"),
      lines(holders, (claim) => endButton(claim.lease, `Revoke the lease of ${claimant(claim)} on ${visible(name)}`)),
    ]),
  );
  return table(titles, el("tbody", {}, rows), "claims");
}

/** Renders the first key of a lease, and how many others it has. `contents` is undefined until they are known. */
function heldBy(lease, contents) {
  if (!contents) return muted("…");
  const [first, ...others] = contents.keys;
  if (first === undefined) return muted("no keys");
  return [leasedKey(first, lease), others.length > 0 && muted(` and ${others.length} more`)];
}

function leasesTable(leases, contents, endButton) {
  const titles = ["Id", "Used by", "Holds", "Time left", "Time to live", "Lease"];
  const rows = leases.map(({ lease, left_s: left, ttl_s: ttl }) =>
    tableRow(titles, [
      link(href("locks", { lease }), lease, "key"),
      (me.admin ? contents.of(lease)?.writer : me.name) ?? muted("–"),
      heldBy(lease, contents.of(lease)),
      [el("progress", { value: left, max: ttl, "aria-hidden": "true" }), span(left)],
      span(ttl),
      endButton(lease, `Revoke lease ${lease}`),
    ]),
  );
  return table(titles, el("tbody", {}, rows), "leases");
}

/** Describes a key that is attached to a lease. The key of a lock's holder or waiter is shown by the lock's name. */
function leasedKey(key, lease) {
  const [, kind, name, id] = key.match(/^(locks|elections|semaphores)\/([^/]+)\/([0-9a-f]+)$/) ?? [];
  if (id !== lease) return ["the key ", link(href("key", { key }), shown(key), "key")];
  const text = shown(name.replace(/%2F|%25/g, percentDecoded));
  return [`its claim on the ${KINDS[kind].one} `, el("span", { class: "key" }, text)];
}

async function endLease(lease, signal) {
  const { keys } = await get(`/v1/leases/${lease}`, {}, signal);
  const more = keys.length - LISTED_MAX;
  const text = [
    el("p", {}, keys.length ? "This deletes at once:" : "It has no keys that you can see."),
    el(
      "ul",
      {},
      keys.slice(0, LISTED_MAX).map((row) => el("li", {}, leasedKey(field(row, "key"), lease))),
      more > 0 && el("li", {}, keys.length < LEASE_KEYS_MAX ? "" : "at least ", count(more, "more key")),
    ),
    el("p", { class: "muted" }, "Its owner is not notified, and may still be working when the next holder starts."),
  ];
  if (!(await confirm(`Revoke lease ${lease}?`, "Revoke lease", text))) return false;
  await request("DELETE", `/v1/leases/${lease}`);
  toast("The lease was revoked.");
  return true;
}

async function leasePage(root, lease, signal) {
  const [problem, outcome, body] = [el("div"), el("div"), el("div", { class: "with-aside ages" })];
  const end = () => attempt(outcome, async () => (await endLease(lease, signal)) && go(href("locks")));
  const title = ["Lease ", el("span", { class: "key" }, shown(lease))];
  const above = el("nav", { class: "path", "aria-label": "Back" }, link(href("locks"), "Locks"));
  const revoke = button("Revoke", end, "danger");
  // It appears once the node has confirmed that the lease exists, and belongs to this user.
  revoke.hidden = true;
  root.append(
    heading(title, { above, actions: revoke, below: "Its keys are deleted when it expires or is revoked." }),
    problem,
    outcome,
    body,
  );

  async function showLease() {
    const { keys, left_s: left, ttl_s: ttl } = await get(`/v1/leases/${percentEncoded(lease)}`, {}, signal);
    const total = muted(`${keys.length < LEASE_KEYS_MAX ? "" : "the first "}${count(keys.length, "key")}`);
    const items = keys.map((row) => el("li", {}, leasedKey(field(row, "key"), lease)));
    const list = keys.length
      ? el("ul", { class: "padded consequences" }, items)
      : empty("keys", "It has no keys that you can see");
    const times = facts([
      ["Time left", span(left)],
      ["Time to live", span(ttl)],
    ]);
    update(body, card("Keys", total, list), card("Details", null, times));
  }

  async function refresh() {
    try {
      await showLease();
      revoke.hidden = rules("write").length === 0;
    } catch (error) {
      if (error.code !== "lease_not_found") throw error;
      revoke.hidden = true;
      update(body, card(null, null, empty("locks", "This lease has ended", "It has expired or was revoked.")));
    }
  }

  await refresh();
  keepFresh(problem, refresh, signal);
}

/** Returns the text for an empty list, which mentions if the user's permissions may hide entries. */
function noneOf(kind) {
  if (mayUsePrefix("read", `${kind}/`)) return KINDS[kind].none;
  return sourcesOf(kind).length ? `None among the ${kind} that your token may see` : `Your token may not see ${kind}`;
}

export function locksPage(root, parameters, signal) {
  return parameters.lease ? leasePage(root, parameters.lease, signal) : listsPage(root, parameters, signal);
}

async function listsPage(root, parameters, signal) {
  const [problem, outcome, body] = [el("div"), el("div"), el("div", { class: "stack ages" })];
  root.append(heading("Locks", { below: "Who holds what, and who waits." }), problem, outcome, body);
  const end = (lease) => attempt(outcome, async () => (await endLease(lease, signal)) && refresh());
  const contents = new LeaseContents();

  async function refresh() {
    const [page, ...lists] = await Promise.all([
      get("/v1/leases", { limit: PAGE_ROWS, after: parameters.leases }, signal),
      ...Object.keys(KINDS).map((kind) => readNames(kind, parameters[kind], signal)),
    ]);
    await contents.update(page.leases, signal);
    const isWholeList = !page.next && parameters.leases === undefined;
    const own = me.admin || isWholeList ? page.leases : await readOwnLeases(signal);
    const mayEnd = (lease) => me.admin || (rules("write").length > 0 && own.some((each) => each.lease === lease));
    const endButton = (lease, label) =>
      mayEnd(lease) &&
      button("Revoke", () => end(lease), "quiet danger", label.includes(lease) ? label : `${label} (${lease})`);
    const cards = Object.entries(KINDS).map(([kind, { title }], index) => {
      const seesAll = mayUsePrefix("read", `${kind}/`);
      const { names, next } = lists[index];
      if (!names.length && parameters[kind] === undefined && next === undefined) {
        const hint = ["Try ", el("code", {}, "raftkv lock nightly -- sleep 60"), "."];
        return kind === "locks" && seesAll
          ? card(title, null, empty("locks", noneOf(kind), hint))
          : card(title, muted(noneOf(kind)));
      }
      return card(
        title,
        !seesAll && muted("Only those that your token may see"),
        namesTable(kind, names, endButton),
        pager(parameters, kind, next),
      );
    });
    const title = me.admin ? "Leases" : "Your leases";
    const pages = pager(parameters, "leases", page.next && page.leases.at(-1).lease);
    update(
      body,
      cards,
      page.leases.length
        ? card(title, null, leasesTable(page.leases, contents, endButton), pages)
        : card(title, muted("None"), pages),
    );
  }

  await refresh();
  keepFresh(problem, refresh, signal);
}
