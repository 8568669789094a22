// Plans and writes changes of many keys, by the rules of `raftkv cp`, `mv`, `delete` and `import`.
//
// A plan has `steps`, the `revision` at which it was made, and counts of the keys that it skips (`unchanged`,
// `leased`). A step is a list of writes that belong in one transaction. A write is `{key, seen, wanted}`: the key,
// the version that was read, and the version to store.

import { get, newIdempotencyKey, request } from "./api.js";
import { field, shown, textOf } from "./bytes.js";
import { count, number, size } from "./format.js";
import { isSame, MISSING, transactionOf, versionOf } from "./store.js";
import { jsonFault } from "./text.js";

const KEYS_MAX = 20_000;
const BYTES_MAX = 64 << 20;
const KEY_BYTES_MAX = 4096;
const VALUE_BYTES_MAX = 3 << 19;
const OPERATIONS_MAX = 1024;
const TRANSACTION_BYTES_MAX = 2 << 20;
export const PART_OPERATIONS = 256;

/** Throws if a plan would be too large: the browser holds all its keys and values in memory. */
export function checkAmount(keys, bytes) {
  if (keys <= KEYS_MAX && bytes <= BYTES_MAX) return;
  throw new Error(`The console's limit is ${number(KEYS_MAX)} keys and ${size(BYTES_MAX)}. Use the command line`);
}

class Versions extends Map {
  bytes = 0;

  add(rows) {
    for (const row of rows) {
      const [key, version] = [field(row, "key"), versionOf(row)];
      this.set(key, version);
      this.bytes += key.length + version.value.length;
    }
    checkAmount(this.size, this.bytes);
  }

  of(key) {
    return this.get(key) ?? MISSING;
  }
}

async function readFolder(prefix, signal) {
  const versions = new Versions();
  for (let page = await get("/v1/kv", { prefix, limit: 500 }, signal); ; page = await get(page.next, {}, signal)) {
    versions.add(page.rows);
    if (!page.next) return Object.assign(versions, { revision: page.revision });
  }
}

async function readKeys(keys, signal) {
  const versions = new Versions();
  for (let [at, length] = [0, PART_OPERATIONS]; at < keys.length;) {
    const reads = keys.slice(at, at + length).map((key) => ({ op: "get", key_base64: btoa(key) }));
    try {
      // biome-ignore lint/suspicious/noThenProperty: the API names this field
      const { answer } = await request("POST", "/v1/txn", { body: { then: reads }, signal, onlyReads: true });
      versions.add(answer.results.flatMap((result) => result.rows));
      versions.revision ??= answer.revision;
      at += reads.length;
    } catch (error) {
      if (error.status !== 413 || reads.length === 1) throw error;
      length = reads.length >> 1;
    }
  }
  return versions;
}

function refuse(keys, problem) {
  if (!keys.length) return;
  const others = keys.length > 1 ? `and ${count(keys.length - 1, "more key")} have` : "has";
  throw new Error(`${shown(keys[0])} ${others} ${problem}`);
}

function refuseLong(keys) {
  const long = keys.filter((key) => key.length > KEY_BYTES_MAX).map((key) => key.slice(0, 100));
  refuse(long, `a name of more than ${number(KEY_BYTES_MAX)} bytes. Choose a shorter one`);
}

/** Builds a plan from `writes`, skipping those that would change nothing and those of keys with a lease. */
function planOf(writes, revision) {
  const free = writes.filter(({ seen, wanted }) => !seen.lease && !wanted.lease);
  const steps = free.filter(({ seen, wanted }) => !isSame(seen, wanted)).map((write) => [write]);
  return { steps, revision, unchanged: free.length - steps.length, leased: writes.length - free.length };
}

export async function planCopy(source, destination, options, signal) {
  if (source.startsWith(destination) || destination.startsWith(source)) {
    throw new Error(`${shown(source)} and ${shown(destination)} overlap. Choose a folder outside this one`);
  }
  return planTransfer(await readFolder(source, signal), source, destination, options, signal);
}

export async function planRename(key, name, overwrites, signal) {
  if (key === name) throw new Error("The key has this name already. Choose another");
  return planTransfer(await readKeys([key], signal), key, name, { moves: true, overwrites }, signal);
}

async function planTransfer(sources, source, destination, { moves, overwrites }, signal) {
  const pairs = [...sources.keys()].map((from) => [from, destination + from.slice(source.length)]);
  const keys = pairs.map(([, key]) => key);
  refuseLong(keys);
  const stored = await readKeys(keys, signal);
  const leased = [...sources, ...stored].flatMap(([key, version]) => (version.lease ? [key] : []));
  refuse(leased, "a lease or a time to live. Wait until it expires, or remove it in the key's editor");
  const differing = pairs.filter(([from, key]) => !isSame(stored.of(key), sources.of(from)));
  const taken = differing.map(([, key]) => key).filter((key) => stored.has(key));
  if (!overwrites) refuse(taken, "another value. Choose another name, or allow replacing keys");
  const steps = (moves ? pairs : differing).map(([from, key]) => [
    { key, seen: stored.of(key), wanted: sources.of(from) },
    ...(moves ? [{ key: from, seen: sources.of(from), wanted: MISSING }] : []),
  ]);
  return { steps, revision: sources.revision, unchanged: pairs.length - steps.length, leased: 0 };
}

export async function planDelete(prefix, signal) {
  const stored = await readFolder(prefix, signal);
  const steps = [...stored].map(([key, seen]) => [{ key, seen, wanted: MISSING }]);
  return { steps, revision: stored.revision, unchanged: 0, leased: 0 };
}

/**
 * Plans an import. `rows` maps keys to versions; a version without `contentType` keeps the stored content type. With
 * `prunes`, the plan ends by deleting the keys under `prefix` that are not in `rows`.
 */
export async function planImport(rows, prefix, prunes, signal) {
  const keys = [...rows.keys()].sort();
  checkAmount(keys.length, 0);
  refuseLong(keys);
  const large = keys.filter((key) => rows.get(key).value.length > VALUE_BYTES_MAX);
  refuse(large, `a value of more than ${size(VALUE_BYTES_MAX)}. Split it`);
  const stored = await (prunes ? readFolder(prefix, signal) : readKeys(keys, signal));
  const wantedOf = (key) => (rows.has(key) ? { contentType: stored.of(key).contentType, ...rows.get(key) } : MISSING);
  const keepsJsonType = (key) =>
    !("contentType" in rows.get(key)) && stored.of(key).contentType === "application/json";
  const notJson = keys.filter((key) => keepsJsonType(key) && jsonFault(textOf(rows.get(key).value) ?? ""));
  refuse(notJson, "the content type of JSON, but would get plain text. Choose to store each setting as JSON");
  const all = [...new Set([...keys, ...stored.keys()])];
  const writes = all.map((key) => ({ key, seen: stored.of(key), wanted: wantedOf(key) }));
  return planOf(writes, stored.revision);
}

/** Plans how to undo applied writes. The plan's `newer` counts the keys that have changed again since. */
export async function planUndo(writes, signal) {
  const keys = writes.map(({ key }) => key);
  const stored = await readKeys(keys, signal);
  const inverse = writes.map(({ key, seen, wanted }) => ({ key, seen: stored.of(key), wanted: seen, made: wanted }));
  // Deletes go last: if undoing a rename takes several transactions, the old key must be restored first.
  inverse.sort((one, other) => (one.wanted.value === null) - (other.wanted.value === null));
  const plan = planOf(inverse, stored.revision);
  if (plan.steps.some(([{ wanted }]) => wanted.value === null)) {
    const taken = inverse.filter(({ seen, wanted, made }) => seen.lease && !wanted.lease && made.value === null);
    const names = taken.map(({ key }) => key);
    refuse(names, "a lease now, so its old value cannot be restored. Wait until it expires, or delete the key");
  }
  return { ...plan, newer: plan.steps.filter(([{ seen, made }]) => !isSame(seen, made)).length };
}

/** Returns the leading steps that fit into one transaction of `operationsMax` operations, but at least one step. */
function fitting(steps, operationsMax) {
  let [operations, bytes] = [0, 0];
  const end = steps.findIndex((step, index) => {
    operations += step.length;
    for (const { key, wanted } of step) bytes += 2 * key.length + (wanted.value?.length ?? 0);
    return index > 0 && (operations > operationsMax || bytes > TRANSACTION_BYTES_MAX);
  });
  return end < 0 ? steps : steps.slice(0, end);
}

export function fitsOneTransaction(plan) {
  return fitting(plan.steps, OPERATIONS_MAX).length === plan.steps.length;
}

/** Executes a plan. After a failure, `run` can resume it; idempotency keys prevent duplicate writes. */
export class Writer {
  done = 0;
  #idempotencyKey = null;

  constructor(plan) {
    this.steps = plan.steps;
    this.operationsMax = fitsOneTransaction(plan) ? OPERATIONS_MAX : PART_OPERATIONS;
  }

  async run(report) {
    while (this.done < this.steps.length) {
      const part = fitting(this.steps.slice(this.done), this.operationsMax);
      try {
        await this.#write(part.flat());
        this.done += part.length;
      } catch (error) {
        if (!error.retryable && !error.isUnknown) this.#idempotencyKey = null;
        if (error.status !== 413 || part.length === 1) throw error;
        this.operationsMax = part.flat().length >> 1;
      }
      report(this.done);
    }
  }

  async #write(writes) {
    this.#idempotencyKey ??= newIdempotencyKey();
    const headers = { "Idempotency-Key": this.#idempotencyKey };
    const { answer } = await request("POST", "/v1/txn", { body: transactionOf(writes), headers });
    // The response to a retry lacks `succeeded` if the original result was too large to store.
    if (!(answer.succeeded ?? (await areWritten(writes)))) {
      const detail = "A key has changed since the preview. Review the preview again";
      throw Object.assign(new Error(detail), { code: "precondition_failed" });
    }
    this.#idempotencyKey = null;
  }
}

async function areWritten(writes) {
  const stored = await readKeys(writes.map(({ key }) => key));
  return writes.every(({ key, wanted }) => isSame(stored.of(key), wanted));
}
