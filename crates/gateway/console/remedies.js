// Shows the gateway's sentences, which are those of the command line. Where they name a command or a route that the
// console has a button or a page for, they name that instead.

import { h } from "./page.js";

/**
 * A button, by its label. It links to its page, unless that is shown or the button is on all pages.
 * @param {string} label
 * @param {string} [hash]
 * @param {string} [page] the page's name
 */
function button(label, hash, page) {
  const name = h("strong", { class: "control" }, label);
  if (!hash) return name;
  const isShown = (location.hash || "#/") === hash && !document.querySelector("dialog[open]");
  return isShown ? name : [name, " on ", h("a", { href: hash }, page)];
}

const link = (hash, text) => h("a", { href: hash }, text);
const resume = () => button("Resume", "#/", "the overview");

/** @type {[RegExp, (...captured: string[]) => any][]} The first that matches a whole command or route counts. */
const BUTTONS = [
  [/^evenkeel resume$|^PUT \/ESCManager\/internal\/ownership\/resume$/, resume],
  // The dialog begins with the policy in effect, which is the one that remedies name.
  [/^evenkeel rebalance(?: --policy \S+)?$/, () => button("Rebalance…")],
  [/^DELETE \/cluster\/v2\/rebalance$/, () => button("Cancel", "#/runs/latest", "its page")],
  [/^evenkeel undrain (\d+)$/, (id) => button("Undrain", `#/brokers/${id}`, `the page of broker ${id}`)],
  [/^evenkeel cluster cancel$/, () => button("Cancel change", "#/cluster", "the cluster page")],
  [/^evenkeel cluster add(?: \d+)?$/, () => button("Add…", "#/cluster", "the cluster page")],
  [/^evenkeel cluster decommission \d+$/, () => button("Decommission…", "#/cluster", "the cluster page")],
];
const PAGES = [
  [/^evenkeel health$/, () => link("#/", "the overview")],
  [/^evenkeel status(?: --watch)?$/, () => link("#/partitions", "the partitions page")],
  [/^evenkeel rebalance status(?: --watch)?$/, () => link("#/runs/latest", "its page")],
  [/^\/cluster\/v2\/rebalance\/history$/, () => link("#/history", "the history")],
  [
    /^evenkeel cluster (?:status|history)$|^GET \/cluster\/v2\/(?:brokers|changes)$/,
    () => link("#/cluster", "the cluster page"),
  ],
  [/^evenkeel pools list$/, () => link("#/pools", "the pools page")],
];
const MENTION = /(\brun )?`([^`]+)`|(?:\b(?:GET|PUT|POST|DELETE) )?\/(?:cluster\/v2|ESCManager)(?:\/[\w-]+)+/gi;

/**
 * @param {typeof BUTTONS} table
 * @param {string} mention
 */
function lookUp(table, mention) {
  const [pattern, show] = table.find(([pattern]) => pattern.test(mention)) ?? [];
  return show?.(...mention.match(pattern).slice(1));
}

/**
 * @param {string | null | undefined} text the gateway's. It may quote users, so it never becomes markup.
 * @returns {(Node | string)[]}
 */
export function said(text) {
  const parts = [];
  let end = 0;
  for (const { 0: whole, 1: run, 2: mention = whole, index } of (text ?? "").matchAll(MENTION)) {
    const pressed = lookUp(BUTTONS, mention);
    const verb = run && pressed ? { r: "press ", R: "Press " }[run[0]] : run;
    parts.push(text.slice(end, index), verb ?? "", pressed ?? lookUp(PAGES, mention) ?? h("code", null, mention));
    end = index + whole.length;
  }
  return [...parts, (text ?? "").slice(end)].flat();
}

/**
 * What went wrong, and what would help.
 * @param {Error & {title?: string, reason?: string}} error
 */
export function trouble({ title = "Error", message, reason }) {
  const hint = reason === "FORBIDDEN" && h("p", null, "Sign in with a token that has the required role.");
  return h("div", { class: "trouble", role: "alert" }, h("strong", null, `${title}:`), " ", said(message), hint);
}
