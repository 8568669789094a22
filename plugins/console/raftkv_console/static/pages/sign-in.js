// The sign-in page, which prompts for a token.

import { token } from "../lib/api.js";
import { el } from "../lib/dom.js";
import { sentence } from "../lib/format.js";
import { form, input, labelled, notice, submit } from "../parts/widgets.js";

/** `refusal` is the error with which the node rejected the previous token, or null. */
export function signInPage(root, refusal, proceed) {
  const field = input({
    type: "password",
    required: true,
    pattern: "\\s*[!-~]+\\s*",
    "aria-describedby": "about-token",
  });
  const signIn = () => {
    token.set(field.value.trim());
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
          ? notice("critical", "The token was not accepted", el("p", {}, sentence(refusal.message)))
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
