// The sign-in page, which prompts for a token.

import { token } from "../lib/api.js";
import { el } from "../lib/dom.js";
import { form, input, labelled, notice, prose, submit } from "../parts/widgets.js";

/** Tokens are often copied together with the start of their HTTP header. */
const HEADER_START = /^\s*(Authorization:\s*)?Bearer\s+/i;

/** `refusal` is the error with which the node rejected the previous token, or null. */
export function signInPage(root, refusal, proceed) {
  const field = input({
    type: "password",
    required: true,
    "aria-describedby": "about-token",
    oninput: () => field.setCustomValidity(""),
  });
  const signIn = () => {
    const typed = field.value.replace(HEADER_START, "").trim();
    if (!/^[!-~]+$/.test(typed)) {
      field.setCustomValidity("A token is one word of ASCII characters. Paste only the token.");
      field.reportValidity();
      return;
    }
    token.set(typed);
    proceed();
  };
  root.append(
    form(
      { class: "card sign-in" },
      signIn,
      el("h1", { tabindex: -1 }, "Sign in"),
      el(
        "div",
        { id: "about-token" },
        refusal
          ? notice("critical", "The token was not accepted", el("p", {}, prose(refusal.message)))
          : el(
              "p",
              { class: "muted" },
              "You get the permissions of your token. This tab keeps it until you close the tab.",
            ),
      ),
      labelled("Token", field),
      submit("Sign in", "primary"),
      el("p", { class: "muted small" }, "Tokens come from ", el("code", {}, "raftkv token add"), "."),
    ),
  );
  field.focus();
}
