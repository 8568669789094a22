// Finds the latest changes in a folder. The API only lists changes oldest first, so this module requests successively
// older ranges of revisions.

import { get, paced } from "./api.js";
import { field } from "./bytes.js";
import { MISSING, readHistory, versionOf } from "./store.js";

const PAGE_CHANGES = 100;
const HIDDEN_MAX = 5000;

/**
 * Fetches the changes after revision `from` and up to `to`, oldest first. Stops early if there are too many;
 * `reached` is the last revision that was read.
 */
async function readStretch(range, from, to, signal) {
  const changes = [];
  let reached = from;
  while (reached < to && changes.length < PAGE_CHANGES) {
    const parameters = { ...range, after: reached, limit: PAGE_CHANGES, previous: true };
    const page = await paced(() => get("/v1/changes", parameters, signal), 0, signal);
    changes.push(...page.changes.filter((change) => change.revision <= to));
    reached = page.revision;
  }
  return { changes, reached };
}

/** Converts a change event to a write `{key, seen, wanted}`: the key, its old version and its new version. */
function writeOf(change) {
  const seen = change.previous ? versionOf(change.previous) : MISSING;
  return { key: field(change, "key"), seen, wanted: versionOf(change) };
}

export async function newestRevision(prefix, signal) {
  return (await get("/v1/kv", { prefix, limit: 0 }, signal)).revision;
}

/** Fetches the oldest revision that the history has. Every key's history reports it, so `prefix` serves as a key. */
export async function oldestRevision(prefix, signal) {
  return (await readHistory(prefix.replace(/^\.{0,2}$/, "$&/"), { limit: 1 }, signal)).compacted;
}

/**
 * Returns `{revisions, older, hidden, oldest}`. `revisions` has up to `limit` pairs `[revision, writes]` below `before`,
 * newest first. `older` is the `before` for the next page, or false on the last page. A revision is skipped, and
 * counted in `hidden`, if `hides` is true for all its writes. The search stops once HIDDEN_MAX were skipped.
 * The history has no changes up to the revision `oldest`.
 */
export async function readLatest(prefix, { before = Number.POSITIVE_INFINITY, limit, hides }, signal) {
  let to = Math.min(before - 1, await newestRevision(prefix, signal));
  let oldest = await oldestRevision(prefix, signal);
  const found = [];
  let hidden = 0;
  for (let length = limit; found.length <= limit && to > oldest && hidden < HIDDEN_MAX;) {
    const from = Math.max(oldest, to - length);
    try {
      const { changes, reached } = await readStretch({ prefix }, from, to, signal);
      if (reached < to) {
        length = Math.ceil((to - reached) / 2);
        continue;
      }
      for (const each of [...Map.groupBy(changes.map(writeOf), ({ wanted }) => wanted.revision)].reverse()) {
        if (each[1].every(hides)) hidden++;
        else found.push(each);
      }
      [to, length] = [from, changes.length > PAGE_CHANGES / 2 ? length : 2 * length];
    } catch (error) {
      if (error.code !== "compacted") throw error;
      oldest = from + Math.ceil((to - from) / 8); // a busy store compacts its history continuously
    }
  }
  const older = found.length > limit ? found[limit - 1][0] : to > oldest && to + 1;
  return { revisions: found.slice(0, limit), older, hidden, oldest };
}

/** Fetches the writes that one revision made in the given key ranges. */
export async function readRevision(revision, ranges, signal) {
  const stretches = ranges.map((range) => readStretch(range, revision - 1, revision, signal));
  return (await Promise.all(stretches)).flatMap(({ changes }) => changes.map(writeOf));
}

/**
 * Fetches the version of `key` that was written at `revision`, or MISSING. Unlike a change event, it includes the
 * time, and the user who deleted the key.
 */
export async function readVersion(key, revision, signal) {
  const [version] = (await readHistory(key, { before: revision + 1, limit: 1 }, signal)).versions;
  return version?.revision === revision ? version : MISSING;
}
