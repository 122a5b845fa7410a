// Earlier runs, and what operators did.

import { dated } from "./age.js";
import { fill, h, table } from "./page.js";
import { Poll } from "./polling.js";
import { said } from "./remedies.js";
import { clock, count, duration, outcomeWord } from "./words.js";

const ENTRIES_SHOWN = 200;

// A page that shows one resource.
function asked(content, title, path, shown) {
  const draw = () => fill(content, h("h1", { tabindex: "-1" }, title), dated(polled, polled.value && shown(polled.value)));
  const polled = new Poll(path, draw);
  draw();
  return { title, close: () => polled.close() };
}

export function showHistory(content) {
  return asked(content, "Rebalances", "/cluster/v2/rebalance/history", ({ rebalances }) => {
    const tones = { COMPLETED: "good", CANCELLED: "warn", FAILED: "bad" };
    const results = (run) => Object.entries(run.results ?? {}).map(([result, n]) => `${count(n)} ${outcomeWord(result)}`).join(", ") || "–";
    return table("Rebalances, newest first", [{ title: "Run", n: true }, "Result", "Started", "Duration", "Policy", "Partitions", "Plan"],
      rebalances.map((run) => [h("a", { href: `#/runs/${run.rebalanceId}` }, `${run.rebalanceId}`), h("span", { class: `state ${tones[run.result] ?? "note"}` }, run.result?.toLowerCase() ?? "running"), clock(run.startedAt),
        run.finishedAt ? duration(new Date(run.finishedAt) - new Date(run.startedAt)) : "–", run.policy, results(run), h("code", null, run.plan)]),
      "No rebalances yet.");
  });
}

export function showAudit(content) {
  return asked(content, "Audit", `/cluster/v2/audit?limit=${ENTRIES_SHOWN}`, ({ entries }) => [
    entries.length === ENTRIES_SHOWN && h("p", { class: "hint" }, `The newest ${count(ENTRIES_SHOWN)}. `, h("code", null, "evenkeel audit --limit 1000"), " shows more."),
    table("Operator actions, newest first", [{ title: "No.", n: true }, "Time", "Caller", "Source", "Action", "Outcome", "Detail"],
      entries.map((entry) => [`${entry.number}`, clock(entry.at), entry.who, h("code", null, entry.source ?? "–"), [entry.action, entry.target && ` ${entry.target}`],
        [entry.outcome, entry.rebalanceId && [" ", h("a", { href: `#/runs/${entry.rebalanceId}` }, `rebalance ${entry.rebalanceId}`)]], said(entry.detail)]),
      "No entries yet."),
  ]);
}
