// Asks for a token, if the node has `admin.tokens_file`.

import { saveToken } from "../api.js";
import { h } from "../dom.js";
import { field, form, heading, input, note, sentence } from "../widgets.js";

/** `reason` says why the node refused the last token, if there was one. */
export function signIn(reason, retry) {
  const submit = ({ token }) => {
    saveToken(token.trim());
    retry();
  };
  // A header can hold only these characters.
  const control = input({
    name: "token",
    type: "password",
    required: true,
    pattern: "\\s*[!-~]+\\s*",
    "aria-describedby": "refusal",
  });
  return () =>
    h(
      "div.card.sign-in",
      heading("Sign in", "This node needs a token. The page keeps it only until you close this tab."),
      h("div", { id: "refusal" }, reason && note("bad", sentence(reason))),
      form(submit, field("Token", control, "grow"), h("button.primary", "Sign in")),
      h("p.muted", "An operator creates a token with ", h("code", "flotte token new FILE NAME --role viewer"), "."),
    );
}
