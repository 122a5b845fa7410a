// The dialogue before a change of the cluster. It shows a dry run, and only then offers to start.

import { ask } from "./api.js";
import { CHANGES, movesTable, warnings } from "./change.js";
import { announce, command, dialog, fill, h, isOpen, trouble } from "./page.js";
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
  dialog(title, (body, close) => {
    let [chosen, plan, error, busy, turn] = [choices[0], null, null, false, 0];

    // Returns the change, unless the request fails or a later one has overtaken it.
    const send = async (query) => {
      turn += 1;
      const mine = turn;
      [busy, error] = [true, null];
      render();
      const result = await ask("POST", CHANGES + query, { body: chosen.request }).catch((failed) => ({ failed }));
      if (mine !== turn) return null;
      [busy, error] = [false, result.failed ?? null];
      return result.value ?? null;
    };
    const dryRun = async () => {
      plan = null;
      plan = (await send("?dryRun=true")) ?? plan;
      render();
      if (plan) announce(sentence(plan));
    };
    const start = async () => {
      const change = await send("");
      if (change?.status === "UNCHANGED") plan = change;
      render();
      // Whoever has left the dialogue meanwhile stays where they are.
      if (!change || change === plan || !isOpen(body)) return;
      close();
      location.hash = `#/changes/${change.id}`;
    };
    const choose = (event) => {
      chosen = choices[event.target.selectedIndex];
      dryRun();
    };
    const render = () => {
      const options = choices.map(({ label }) => h("option", null, label));
      const disabled = busy || plan?.status !== "PLANNED";
      fill(
        body,
        question &&
          h(
            "div",
            { class: "form" },
            h("label", { for: "choice" }, question),
            h("select", { id: "choice", onchange: choose }, options),
          ),
        h(
          "div",
          { class: "plan", "aria-busy": `${busy}` },
          plan ? shown(plan, chosen.commandLine) : busy && h("p", { class: "loading" }, "Planning…"),
          error && trouble(error),
        ),
        h(
          "div",
          { class: "actions" },
          h("button", { type: "button", onclick: close }, "Close"),
          h("button", { type: "button", onclick: dryRun, disabled: busy }, "Plan again"),
          h("button", { type: "button", class: "primary", id: "start", onclick: start, disabled }, verb),
        ),
      );
    };
    dryRun();
  });
}
