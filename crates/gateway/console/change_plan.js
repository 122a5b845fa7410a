// The dialogue before a change of the cluster. It shows a dry run, and only then offers to start.

import { confirmAction, dryRun } from "./action.js";
import { CHANGES, movesTable, warnings } from "./change.js";
import { command, h } from "./page.js";
import { bytes, plural, some, together } from "./words.js";

function sentence(plan) {
  if (plan.status === "UNCHANGED") return "Nothing needs to change.";
  if (plan.copies === 0) return "No replica would be copied.";
  return `${plural(plan.copies, "replica")} would be copied, about ${bytes(plan.bytes)}.`;
}

// One line for each pair of brokers, as on the command line.
function preferredLeaders(changes = []) {
  // The highest priorities may tie.
  const name = (node) => (node === null ? "none" : `broker ${node}`);
  const line = ({ ids, first: { from, to } }) => {
    const partitions = `${ids.length === 1 ? "partition" : "partitions"} ${some(ids, ids.length)}`;
    return h("li", null, `Preferred leader: ${name(to)} instead of ${name(from)} for ${partitions}.`);
  };
  const pairs = together(changes, ({ from, to }) => `${from} ${to}`);
  return pairs.length > 0 && h("ul", { class: "plain", id: "preferred-leaders" }, pairs.map(line));
}

function shown(plan, commandLine) {
  return [
    h("p", { class: "sentence", id: "plan-sentence" }, sentence(plan)),
    plan.copies > 0 && h("p", null, "Each new replica catches up before the old one is removed. Clients keep running."),
    preferredLeaders(plan.preferredLeaders),
    warnings(plan.warnings),
    plan.moves.length > 0 && h("details", null, h("summary", null, "Moves"), movesTable(plan.moves, false)),
    h("details", { open: true }, h("summary", null, "Equivalent command"), command("command line", commandLine)),
  ];
}

// `choices` are what the operator may ask for, each {label, request, commandLine}. With `question`, they choose one.
export function openChange({ title, verb, question, choices }) {
  let chosen = choices[0];
  const form = ({ replan }) => {
    const onchange = ({ target }) => {
      chosen = choices[target.selectedIndex];
      replan();
    };
    const options = choices.map(({ label }) => h("option", null, label));
    return [h("label", { for: "choice" }, question), h("select", { id: "choice", onchange }, options)];
  };
  confirmAction({
    title,
    planning: {
      path: CHANGES,
      plan: async () => ({ ...chosen, change: await dryRun(CHANGES, chosen.request) }),
      // A gateway that reports no fingerprint cannot keep to a plan. It refuses the field, and so starts nothing.
      exactly: ({ request, change }) => ({ ...request, plan: change.plan ?? "" }),
      summary: ({ change }) => sentence(change),
    },
    form: question && form,
    preview: ({ change, commandLine }) => shown(change, commandLine),
    label: () => verb,
    isReady: ({ change }) => change.status === "PLANNED",
    run: ({ value }) => ({ hash: `#/changes/${value.id}` }),
  });
}
