// Each view has a URL, such as `#/keys?prefix=app/`. It is a fragment, so keys stay out of the logs of proxies.

import { percentDecoded, percentEncoded } from "./bytes.js";

/** Builds a query string such as `?a=1&b=2` from byte strings and numbers. Returns "" if all are undefined. */
export function query(parameters) {
  const parts = Object.entries(parameters)
    .filter(([, value]) => value !== undefined)
    .map(([name, value]) => `${name}=${percentEncoded(String(value)).replaceAll("%2F", "/")}`);
  return parts.length ? `?${parts.join("&")}` : "";
}

export function href(page, parameters = {}) {
  return `#/${page}${query(parameters)}`;
}

let pendingResult = null;

/**
 * Navigates to `target`, or renders the page again if that is already the current URL. `result` is an element that
 * reports the action that led there, and is shown below the new page's heading.
 */
export function go(target = location.hash, result = null) {
  pendingResult = result;
  if (target === location.hash) dispatchEvent(new Event("hashchange"));
  else location.hash = target;
}

/** Returns the `result` of the last call of `go`, only once. */
export function takeResult() {
  const result = pendingResult;
  pendingResult = null;
  return result;
}

/** Parses the current URL into the page's name and its parameters, which are byte strings. */
export function currentRoute() {
  const [, name, rest = ""] = location.hash.match(/^#?\/?([^?]*)(?:\?(.*))?$/s);
  const pairs = [...rest.matchAll(/([^&=]+)=([^&]*)/g)].map(([, key, value]) => [key, percentDecoded(value)]);
  return { name, parameters: Object.fromEntries(pairs) };
}
