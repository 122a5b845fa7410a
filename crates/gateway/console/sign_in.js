// Asks for a token. It is kept for this tab only, and sent to this gateway only.

import { h } from "./page.js";

export function signIn(content, problem, done) {
  const field = h("input", { id: "token", type: "password", autocomplete: "off", spellcheck: "false", required: true, "aria-describedby": "token-hint" });
  const submit = (event) => {
    event.preventDefault();
    // Chats and wikis add what is not seen, and no token has.
    const text = field.value.replace(/[^\x21-\x7e]/g, "");
    if (text) done(text);
  };
  const wrong = problem.reason === "NO_CREDENTIALS" ? null : h("p", { class: "trouble", role: "alert" }, problem.message);
  content.replaceChildren(h("form", { class: "sign-in panel", onsubmit: submit },
    h("h1", { tabindex: "-1" }, "Sign in"),
    wrong,
    h("label", { for: "token" }, "Token"),
    field,
    h("p", { id: "token-hint", class: "hint" }, "Viewing needs the role read; rebalancing and draining need operate. The token stays in this tab until you close it or sign out. ", h("code", null, "evenkeel token NAME --role operate --out FILE"), " creates one, and prints the line that the gateway's auth.tokens_file needs."),
    h("button", { type: "submit", class: "primary" }, "Sign in")));
  document.title = "Sign in · Evenkeel";
  field.focus();
}
