// Each view has a URL, such as `#/keys?prefix=app/`. It is a fragment, so keys stay out of the logs of proxies.

import { percentDecoded, percentEncoded } from "./bytes.js";

/** `?a=1&b=2` from byte strings and numbers; "" if all are undefined. */
export function query(parameters) {
  const parts = Object.entries(parameters)
    .filter(([, value]) => value !== undefined)
    .map(([name, value]) => `${name}=${percentEncoded(String(value)).replaceAll("%2F", "/")}`);
  return parts.length ? `?${parts.join("&")}` : "";
}

export function href(page, parameters = {}) {
  return `#/${page}${query(parameters)}`;
}

/** Shows a view, also if it is the current one. */
export function go(target = location.hash) {
  if (target === location.hash) dispatchEvent(new Event("hashchange"));
  else location.hash = target;
}

/** The page's name, and its parameters as byte strings. */
export function currentRoute() {
  const [, name, rest = ""] = location.hash.match(/^#?\/?([^?]*)(?:\?(.*))?$/s);
  const pairs = [...rest.matchAll(/([^&=]+)=([^&]*)/g)].map(([, key, value]) => [key, percentDecoded(value)]);
  return { name, parameters: Object.fromEntries(pairs) };
}
