// Recognises a change of many keys that took several transactions, such as the deletion of a large folder. The store
// does not record that they belong together, so this is a guess from their sizes, kinds, writers and keys.

import { readLatest } from "./changes.js";
import { PART_OPERATIONS } from "./plans.js";

const FULL_PART_KEYS_MIN = 100;
const PAGE_REVISIONS = 20;

function kindsOf(writes) {
  const has = (isDelete) => writes.some(({ wanted }) => (wanted.value === null) === isDelete);
  return `${has(true)} ${has(false)}`;
}

/** Returns the user who made a revision, or undefined. A change event names that user only for a put. */
function writerOf(writes) {
  return writes.find(({ wanted }) => wanted.writer)?.wanted.writer;
}

function lastKeyOf(writes) {
  const keys = writes.map(({ key }) => key);
  return keys.sort().at(-1);
}

/** Whether the revision `newer` goes on in the folder of `older`, beyond its last key. */
function continues(older, newer) {
  const folder = commonFolder([older]);
  const [[, writes], [, newerWrites]] = [older, newer];
  return newerWrites.every(({ key }) => key.startsWith(folder)) && lastKeyOf(newerWrites) > lastKeyOf(writes);
}

/** Whether a revision has the size at which its sender splits a change: our tools' size, or that of `previous`. */
function isFull([, writes], previous) {
  return writes.length === PART_OPERATIONS || writes.length === previous?.[1].length;
}

/**
 * Whether the revision `older` is the part before `newer`. Only the last part of a change may be small. `previous` is
 * the revision before `older`, if it is known.
 */
function precedes(older, newer, previous) {
  const [[, writes], [, newerWrites]] = [older, newer];
  const isAlike = kindsOf(writes) === kindsOf(newerWrites) && writerOf(writes) === writerOf(newerWrites);
  if (writes.length < FULL_PART_KEYS_MIN || !isAlike) return false;
  // Otherwise, any edit after a large change would be folded into that change.
  return newerWrites.length >= FULL_PART_KEYS_MIN || (isFull(older, previous) && continues(older, newer));
}

/** Splits `[revision, writes]` pairs, newest first, into lists that each hold the parts of one change. */
export function batchesOf(revisions) {
  const batches = [];
  for (const [index, revision] of revisions.entries()) {
    const newer = batches.at(-1)?.at(-1);
    if (newer && precedes(revision, newer, revisions[index + 1])) batches.at(-1).push(revision);
    else batches.push([revision]);
  }
  return batches;
}

/** Returns the deepest folder that holds all keys of the `[revision, writes]` pairs, and is no deeper than `folder`. */
function commonFolder(revisions, folder) {
  const keys = revisions.flatMap(([, writes]) => writes.map(({ key }) => key));
  let common = folder ?? keys[0].replace(/[^/]*$/, "");
  while (!keys.every((key) => key.startsWith(common))) common = common.replace(/[^/]*\/$/, "");
  return common;
}

/**
 * Returns `{revision, folder}`: the last revision before a change, and the folder that the change concerns. `batch`
 * has the known parts of the change; earlier parts are fetched from the history of `prefix`.
 */
export async function findStart(prefix, batch, signal) {
  let first = batch.at(-1);
  let folder = commonFolder(batch);
  for (;;) {
    const options = { before: first[0], limit: PAGE_REVISIONS, hides: () => false };
    const { revisions, older } = await readLatest(prefix, options, signal);
    const [parts, ...otherChanges] = batchesOf([first, ...revisions]);
    first = parts.at(-1);
    folder = commonFolder(parts, folder);
    if (otherChanges.length || !older) return { revision: first[0] - 1, folder };
  }
}
