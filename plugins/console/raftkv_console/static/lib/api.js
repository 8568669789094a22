// Requests to the public HTTP API of the node that served the console.

import { query } from "./routes.js";

const TOKEN = "raftkv-token";
const TIMEOUT_MS = 65_000;
const FILE_TIMEOUT_MS = 3_600_000;

/** The node's URL. It is relative to the console, so that a proxy may add a prefix. */
export const nodeUrl = new URL("..", location.href).href.slice(0, -1);

/**
 * Events shared by the whole console. `refused`: a request got 401. `unauthorized`: the user must sign in.
 * `permissions`: the user's permissions have changed. `serving`: a poll has found that the node serves.
 * `reconnected`: the node serves again after a poll has failed.
 */
export const events = new EventTarget();

/** The user's bearer token, kept in session storage until the tab is closed. */
export const token = {
  get: () => sessionStorage.getItem(TOKEN),
  set: (value) => sessionStorage.setItem(TOKEN, value),
  forget: () => sessionStorage.removeItem(TOKEN),
};

/** An error response of the API, or a request that got no response (status 0). */
export class ApiError extends Error {
  constructor({ status, code, detail, outcome, retryable }) {
    super(detail);
    Object.assign(this, { status, code, retryable, isUnknown: outcome === "unknown" });
  }
}

function unanswered(onlyReads, status, detail) {
  return {
    status,
    code: "no_answer",
    detail,
    outcome: onlyReads ? "not_applied" : "unknown",
    retryable: true,
  };
}

async function exchange(
  method,
  target,
  { body, headers, signal, isFile, timeoutMs = isFile ? FILE_TIMEOUT_MS : TIMEOUT_MS },
) {
  const bearer = token.get();
  const response = await fetch(nodeUrl + target, {
    method,
    body: body && JSON.stringify(body),
    headers: {
      Accept: "application/json",
      ...(body && { "Content-Type": "application/json" }),
      ...(bearer && { Authorization: `Bearer ${bearer}` }),
      ...headers,
    },
    redirect: "error",
    signal: AbortSignal.any([AbortSignal.timeout(timeoutMs), ...(signal ? [signal] : [])]),
  });
  if (isFile && response.ok) return { response, answer: await response.blob() };
  const isJson = method !== "HEAD" && response.headers.get("Content-Type")?.includes("json");
  return { response, answer: isJson ? await response.json() : null };
}

/**
 * Sends a request, and returns `{answer, headers}`. `answer` is the parsed JSON body, or a Blob with
 * `options.isFile`. Throws ApiError, or the abort reason of `options.signal`.
 */
export async function request(method, target, options = {}) {
  const { onlyReads = method === "GET" } = options;
  const { response, answer } = await exchange(method, target, options).catch(() => {
    options.signal?.throwIfAborted();
    throw new ApiError(unanswered(onlyReads, 0, "the node does not respond"));
  });
  options.signal?.throwIfAborted();
  if (response.ok) return { answer, headers: response.headers };
  const { status } = response;
  const error = new ApiError(
    answer?.code ? answer : unanswered(onlyReads, status, `the response has status ${status}`),
  );
  if (status === 401) events.dispatchEvent(new CustomEvent("refused", { detail: error }));
  throw error;
}

/** Sends a GET request, and returns its JSON response. The query parameters are byte strings or numbers. */
export async function get(path, parameters, signal) {
  return (await request("GET", path + query(parameters), { signal })).answer;
}

/** Calls `retry` once the outage that caused `error` is over. Does nothing if a retry cannot help. */
export function afterOutage(error, retry, signal) {
  if (!error.retryable) return;
  // A short outage can fall between two polls. Other errors, such as a rate limit, would recur at every poll.
  const isOutage = error.code === "no_answer" || error.code === "no_leader";
  events.addEventListener(isOutage ? "serving" : "reconnected", () => retry(), { once: true, signal });
}

export function newIdempotencyKey() {
  return crypto.getRandomValues(new Uint32Array(4)).join("-");
}

/** Sleeps for `ms`, then waits until the tab is visible, so that a hidden tab stops polling. */
export async function rest(ms, signal) {
  await new Promise((resolve) => setTimeout(resolve, ms));
  while (document.hidden && !signal?.aborted) {
    await new Promise((resolve) => document.addEventListener("visibilitychange", resolve, { once: true }));
  }
  signal?.throwIfAborted();
}

/** Runs `step`, then sleeps for as long as it took, and at least `ms`. This limits the load on the node. */
export async function paced(step, ms, signal) {
  const began = performance.now();
  const result = await step();
  await rest(Math.max(ms, performance.now() - began), signal);
  return result;
}

/** Runs `step` periodically until `signal` aborts. After each run, calls `report` with the error, or null. */
export async function repeat(step, ms, signal, report) {
  const round = async () => {
    let failure = null;
    try {
      await step();
    } catch (error) {
      failure = error;
    }
    signal?.throwIfAborted();
    report(failure);
  };
  try {
    await rest(ms, signal);
    for (;;) await paced(round, ms, signal);
  } catch (error) {
    if (!signal?.aborted) throw error;
  }
}
