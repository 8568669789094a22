// Finds the latest changes of a folder. The API reads the history forwards, so this reads ever earlier stretches.

import { get, paced } from "./api.js";
import { field } from "./bytes.js";
import { MISSING, readHistory, versionOf } from "./store.js";

const PAGE_CHANGES = 100;
const HIDDEN_MAX = 5000;

/** The changes after `from` and up to `to`, oldest first. With too many to keep, it ends at the revision `reached`. */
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

/** A change as the write that made it. */
function writeOf(change) {
  const seen = change.previous ? versionOf(change.previous) : MISSING;
  return { key: field(change, "key"), seen, wanted: versionOf(change) };
}

export async function newestRevision(prefix, signal) {
  return (await get("/v1/kv", { prefix, limit: 0 }, signal)).revision;
}

/**
 * Up to `limit` revisions below `before`, newest first, as `[revision, writes]`; and the `before` of `older` ones, if
 * such may exist. It counts the revisions as `hidden` whose writes all pass `hides`, and stops early after many.
 */
export async function readLatest(prefix, { before = Number.POSITIVE_INFINITY, limit, hides }, signal) {
  let to = Math.min(before - 1, await newestRevision(prefix, signal));
  let oldest = (await readHistory(prefix.replace(/^\.{0,2}$/, "$&/"), { limit: 1 }, signal)).compacted;
  const found = [];
  let hidden = 0;
  for (let length = limit; found.length <= limit && to > oldest && hidden < HIDDEN_MAX; ) {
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
      oldest = from + Math.ceil((to - from) / 8); // a busy store drops its oldest revisions all the time
    }
  }
  const older = found.length > limit ? found[limit - 1][0] : to > oldest && to + 1;
  return { revisions: found.slice(0, limit), older, hidden };
}

/** The writes of one revision in these ranges of keys. */
export async function readRevision(revision, ranges, signal) {
  const stretches = ranges.map((range) => readStretch(range, revision - 1, revision, signal));
  return (await Promise.all(stretches)).flatMap(({ changes }) => changes.map(writeOf));
}

/** The version that a revision gave a key. Only this has the time, and the writer of a delete. */
export async function readVersion(key, revision, signal) {
  const [version] = (await readHistory(key, { before: revision + 1, limit: 1 }, signal)).versions;
  return version?.revision === revision ? version : MISSING;
}
