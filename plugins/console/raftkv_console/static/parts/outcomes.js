// Shows what an action or a request has led to. Results and errors of the user's actions are brought into view and
// announced. A card that fails to load tries again after an outage.

import { afterOutage, repeat } from "../lib/api.js";
import { el, fill, update } from "../lib/dom.js";
import { sentence } from "../lib/format.js";
import { go } from "../lib/routes.js";
import { button, notice, prose, toast } from "./widgets.js";

const POLL_INTERVAL_MS = 2000;
const TITLES = {
  forbidden: "You lack the permission for this",
  compacted: "The history does not reach back that far",
  precondition_failed: "Another client has changed these keys",
  check_refused: "The store refuses this value",
  lease_not_found: "This lease has ended",
  no_answer: "No response",
};
const POSITION_IN_TRANSACTION = /^then\[\d+\]: /;

/** Returns an error's message without the details of the request, which the user has never seen. */
function messageOf(error) {
  if (error.code === "lease_not_found") return "It has expired or was revoked, and its keys are deleted";
  return error.message.replace(POSITION_IN_TRANSACTION, "");
}

/** Renders an error. It has a button that calls `retry`, if that is given and another attempt can succeed. */
export function failure(error, retry) {
  const mayRetry = retry && (error.retryable || error.isUnknown);
  const element = notice(
    "critical",
    error.isUnknown ? "The change may or may not have been made" : (TITLES[error.code] ?? "That did not work"),
    el("p", {}, prose(messageOf(error)), error.isUnknown && " Trying again is safe."),
    mayRetry && button("Try again", retry),
  );
  element.role = "alert";
  return element;
}

/** Shows why an action has failed in the element `place`, and scrolls there. If the user has left, shows a toast. */
export function showError(place, error, retry, ...more) {
  if (!place.isConnected) {
    toast(`A change has stopped: ${sentence(messageOf(error))}`);
    return;
  }
  fill(place, el("div", { class: "stack" }, failure(error, retry), more));
  place.scrollIntoView({ block: "nearest" });
}

/** Runs an action of the user, and shows any error in the element `place`. */
export async function attempt(place, action) {
  fill(place);
  try {
    await action();
  } catch (error) {
    if (error.name !== "AbortError") showError(place, error);
  }
}

/** Moves the focus to an action's result, which scrolls it into view and makes screen readers announce it. */
export function announce(result) {
  result.tabIndex = -1;
  result.focus();
}

/**
 * Opens the page `target`, which shows the new state after an action, with a notice above it. If the user has already
 * left the element `origin`, only shows the notice's title as a toast.
 */
export function succeed(origin, target, title, ...details) {
  if (origin.isConnected) go(target, notice("ok", title, details));
  else toast(sentence(title));
}

/** Runs `step`, which loads a card. An error is shown in the element `place`, until a later attempt succeeds. */
export async function load(place, step, signal) {
  fill(place);
  try {
    await step();
  } catch (error) {
    if (error.name === "AbortError") return;
    const failed = new AbortController();
    const retry = () => {
      failed.abort();
      return load(place, step, signal);
    };
    fill(place, failure(error, retry));
    afterOutage(error, retry, AbortSignal.any([signal, failed.signal]));
  }
}

/** Shows or clears the error of a page's latest poll. Connection errors are left to the banner. */
export function showPollError(place, error) {
  update(place, error && error.status !== 0 && failure(error));
}

/** Runs `refresh` every few seconds until `signal` aborts, and shows its latest error in the element `place`. */
export function keepFresh(place, refresh, signal) {
  // An open dialog must return the focus to the button that opened it, which a refresh could replace.
  const step = async () => document.querySelector("dialog") || refresh();
  repeat(step, POLL_INTERVAL_MS, signal, (error) => showPollError(place, error));
}
