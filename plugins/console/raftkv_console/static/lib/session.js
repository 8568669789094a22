// The signed-in user and their permissions. The node enforces permissions; the console only uses them to decide which
// folders and actions to offer.

import { events, get, request, token } from "./api.js";
import { fromText } from "./bytes.js";

/** The response of `/v1/whoami`; null until the user has signed in. */
export let me = null;

let isSignedOut = false;

events.addEventListener("refused", ({ detail }) => {
  // Other requests fail after the first refusal. They must not replace the form that gives its reason.
  if (isSignedOut && !hasToken()) return;
  const reason = hasToken() ? detail : null;
  isSignedOut = true;
  me = null;
  token.forget();
  events.dispatchEvent(new CustomEvent("unauthorized", { detail: reason }));
});

export async function identify(signal) {
  me = await get("/v1/whoami", {}, signal);
  isSignedOut = false;
}

/** Fetches the user's permissions again, and dispatches the event `permissions` if they have changed. */
export async function refreshPermissions(options) {
  const before = me;
  const { answer } = await request("GET", "/v1/whoami", options);
  const hasSameSession = me !== null && me === before;
  if (!hasSameSession || permissionsOf(answer) === permissionsOf(before)) return;
  me = answer;
  events.dispatchEvent(new Event("permissions"));
}

function permissionsOf({ admin, metrics, backup, read, write }) {
  return JSON.stringify([admin, metrics, backup, read, write]);
}

export function hasToken() {
  return token.get() !== null;
}

/** Discards the token and reloads the console, so that none of this user's data stays in memory or in the URL. */
export function signOut() {
  token.forget();
  history.replaceState(null, "", location.pathname);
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

/**
 * Returns the folder that a name stands for: `shop/` for `shop`, which as a prefix would also match `shopping/`. A
 * prefix that one of the user's permissions names stays as it is, because the console lists it as a folder.
 */
export function folderOf(name) {
  const isPermitted = rules().some((rule) => rule.isPrefix && rule.start === name);
  const isFolder = name === "" || name.endsWith("/") || isPermitted;
  return isFolder ? name : `${name}/`;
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
