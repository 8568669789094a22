// The signed-in user and their permissions. The node enforces permissions; the console only uses them to decide which
// folders and actions to offer.

import { events, get, token } from "./api.js";
import { fromText } from "./bytes.js";

/** The response of `/v1/whoami`; null until the user has signed in. */
export let me = null;

events.addEventListener("refused", ({ detail }) => {
  const reason = hasToken() ? detail : null;
  me = null;
  token.forget();
  events.dispatchEvent(new CustomEvent("unauthorized", { detail: reason }));
});

export async function identify(signal) {
  me = await get("/v1/whoami", {}, signal);
}

export function hasToken() {
  return token.get() !== null;
}

/** Discards the token and reloads the page, so that none of this user's data stays in memory. */
export function signOut() {
  token.forget();
  location.reload();
}

/** Returns the user's `read` or `write` permissions as `{start, isPrefix}`, sorted and without redundant ones. */
export function rules(right = "read") {
  const texts = me.admin ? ["*"] : [...new Set([...me.write, ...(right === "read" ? me.read : [])])];
  const all = texts.map((text) => ({ start: fromText(text.replace(/\*$/, "")), isPrefix: text.endsWith("*") }));
  return all
    .filter((rule) => !all.some((other) => other !== rule && other.isPrefix && rule.start.startsWith(other.start)))
    .sort((one, other) => (one.start < other.start ? -1 : 1));
}

export function mayUsePrefix(right, prefix) {
  return rules(right).some((rule) => rule.isPrefix && prefix.startsWith(rule.start));
}

export function mayWrite(key) {
  return mayUsePrefix("write", key) || rules("write").some((rule) => rule.start === key);
}

/**
 * Returns the keys and prefixes in a folder that the user may read. At the top level, permissions for locks,
 * elections and semaphores are omitted, because the Locks page shows those.
 */
export function readableParts(prefix) {
  if (mayUsePrefix("read", prefix)) return [{ start: prefix, isPrefix: true }];
  const isForClaims = (rule) => !prefix && /^(locks|elections|semaphores)\//.test(rule.start);
  return rules().filter((rule) => rule.start.startsWith(prefix) && !isForClaims(rule));
}

/** The folders that the user may read as a whole. */
export function ownFolders() {
  return readableParts("").flatMap((rule) => (rule.isPrefix ? [rule.start] : []));
}
