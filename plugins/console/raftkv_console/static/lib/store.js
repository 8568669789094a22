// Reads and writes single keys. Every write is a compare-and-set, so it never replaces what the user has not seen.

import { get, request } from "./api.js";
import { field, percentEncoded } from "./bytes.js";

/** Converts a row or change event of the API to a version of a key. Its `value` is null for a delete. */
export function versionOf(row) {
  return {
    value: row.type === "delete" ? null : field(row, "value"),
    revision: row.revision ?? row.mod_revision,
    created: row.create_revision,
    number: row.version,
    contentType: row.content_type,
    lease: row.lease,
    writer: row.writer,
    time: row.time && new Date(row.time),
  };
}

export const MISSING = { value: null };

/** Whether a key can be sent in a URL path. Browsers remove `.` and `..`, even if they are percent-encoded. */
function fitsInPath(key) {
  return key !== "." && key !== "..";
}

/** Fetches one page of a key's versions, newest first: `{versions, more, compacted}`. */
export async function readHistory(key, { before, limit }, signal) {
  if (!fitsInPath(key)) {
    const { rows, revision } = await get("/v1/kv", { start: key, end: `${key}\0` }, signal);
    return { versions: rows.map(versionOf), more: false, compacted: revision };
  }
  const page = await get(`/v1/history/${percentEncoded(key)}`, { before, limit }, signal);
  return { versions: page.versions.map(versionOf), more: "next" in page, compacted: page.compacted_revision };
}

/** Fetches a key's newest version, which may be a deletion. Returns MISSING if it has none. */
export async function readKey(key, signal) {
  return (await readHistory(key, { limit: 1 }, signal)).versions[0] ?? MISSING;
}

/** Returns the seconds until the key's lease expires, or null if that is unknown. */
export async function readTimeLeft(key, signal) {
  if (!fitsInPath(key)) return null;
  const { headers } = await request("HEAD", `/v1/kv/${percentEncoded(key)}?left=true`, { signal });
  return headers.has("Raftkv-Left") ? Number(headers.get("Raftkv-Left")) : null;
}

/** Whether writing `wanted` would leave the key as it is. */
export function isSame(seen, wanted) {
  const hasSameType = (seen.contentType ?? "") === (wanted.contentType ?? "");
  return seen.value === wanted.value && (seen.value === null || hasSameType) && wanted.ttlS === undefined;
}

/** Builds the put or delete for a write. The key keeps its lease unless `wanted.ttlS` is set; 0 means no lease. */
function operationOf({ key, seen, wanted }) {
  if (wanted.value === null) return { op: "delete", key_base64: btoa(key) };
  const lease = wanted.ttlS === undefined ? { lease: seen.lease } : { ttl_s: wanted.ttlS || undefined };
  return {
    op: "put",
    key_base64: btoa(key),
    value_base64: btoa(wanted.value),
    content_type: wanted.contentType,
    ...lease,
  };
}

/** Builds a transaction that applies `writes` only if every key is still at its version `seen`. */
export function transactionOf(writes) {
  const compare = writes.map(({ key, seen }) => ({
    key_base64: btoa(key),
    target: "mod_revision",
    operator: "=",
    value: seen.value === null ? 0 : seen.revision,
  }));
  // biome-ignore lint/suspicious/noThenProperty: the API names this field
  return { compare, then: writes.map(operationOf) };
}

/** Writes one key if it is still at the version `seen`. Returns null on success, or else the current version. */
export async function replace(key, seen, wanted) {
  const { answer } = await request("POST", "/v1/txn", { body: transactionOf([{ key, seen, wanted }]) });
  return answer.succeeded ? null : readKey(key);
}
