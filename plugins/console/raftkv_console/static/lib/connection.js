// Polls the node's status, and shows a banner above the page while its data may be stale.

import { icon } from "../parts/icons.js";
import { events, repeat, request } from "./api.js";
import { el, update } from "./dom.js";
import { clock, sentence } from "./format.js";
import { me, refreshPermissions } from "./session.js";

const INTERVAL_MS = 2000;
const TIMEOUT_MS = 6000;

let status = null;
let servedAt = new Date();
let isStale = false;

async function ask() {
  if (!me) {
    await request("GET", "/livez", { timeoutMs: TIMEOUT_MS });
    return;
  }
  status = (await request("GET", "/v1/status", { timeoutMs: TIMEOUT_MS })).answer;
  // What follows a reason's colon is detail for the node's log, such as a socket error.
  if (!status.ready) throw new Error(status.reasons.map((reason) => reason.split(": ")[0]).join("; "));
  await refreshPermissions({ timeoutMs: TIMEOUT_MS });
}

function report(error) {
  const wasStale = isStale;
  isStale = error !== null && error.status !== 401 && error.status !== 429;
  const isOffline = error?.code === "no_answer";
  if (!isStale) servedAt = new Date();
  document.body.classList.toggle("stale", isStale);
  document.body.classList.toggle("offline", isOffline);
  update(document.getElementById("banner"), isStale && banner(error));
  update(
    document.getElementById("node"),
    me &&
      status && [
        el("span", { class: `dot ${isStale ? "warning" : "ok"}` }),
        el("span", {}, status.node_id),
        el("span", { class: "muted" }, isOffline ? "offline" : isStale ? "not ready" : status.version),
      ],
  );
  if (isStale) return;
  events.dispatchEvent(new Event("serving"));
  if (wasStale) events.dispatchEvent(new Event("reconnected"));
}

function banner(error) {
  const name = status?.node_id ?? "The node";
  const what = error.status === 0 ? `${name} does not respond.` : `${name} cannot serve: ${sentence(error.message)}`;
  return el(
    "div",
    { class: "banner" },
    icon("warning"),
    el(
      "p",
      {},
      el("strong", {}, `Keys and locks may be stale: they are from ${clock(servedAt)} or before. `),
      `${what} Retrying. You can also open the console on another node.`,
    ),
  );
}

export function watchConnection() {
  repeat(ask, INTERVAL_MS, undefined, report);
}
