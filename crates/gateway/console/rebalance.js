// The dialog before a rebalance: the plan in words, what is skipped and why, how long writes will wait, and the same
// thing for a terminal.

import { confirmAction, dryRun } from "./action.js";
import { advice } from "./age.js";
import { token } from "./api.js";
import { cluster, running } from "./cluster.js";
import { lastPauses, recentAppendRate, timing } from "./forecast.js";
import { bar, command, h, table } from "./page.js";
import { Poll } from "./polling.js";
import { said } from "./remedies.js";
import { bytes, count, millis, plural, rate, sentence, some, split, together, why } from "./words.js";

/**
 * @typedef {object} Preview
 * @property {object} request what was planned
 * @property {any} plan
 * @property {import("./forecast.js").Pauses | null | undefined} pauses undefined if earlier runs could not be read
 */

const PATH = "/cluster/v2/rebalance";
// Partitions that are named in a sentence.
const NAMED_MAX = 12;
const TRANSFERS_SHOWN_MAX = 200;
const BUDGET_MS_MAX = 86_400_000;
const INVALID_BUDGET = `give a pause budget of 1 to ${count(BUDGET_MS_MAX)} whole milliseconds, or leave it empty for no limit.`;
const POLICIES = {
  primary: "preferred leaders",
  "even-count": "equal leaders per broker",
  records: "equal records per broker",
  load: "equal load per broker",
};

/** What a rebalance by the gateway's policy would do now. */
export const currentPlan = async () => (await dryRun(PATH, {})).runningRebalance;

export const openRebalance = () => open("Rebalance leadership", { policy: cluster.view?.health.policy ?? "primary" });

// A transfer is a run of one partition with a given target.
export const openTransfer = (id, node) =>
  open(`Transfer partition ${id} to broker ${node}`, { partitions: [id], targets: { [id]: node } });

function open(title, first) {
  let request = first;
  // The budget ends a run early, but does not change its plan.
  let [budgetMs, isBudgetValid] = [null, true];
  // The dialog is redrawn whenever the plan is confirmed.
  const appendRate = new Poll(recentAppendRate, () => {});
  const plan = async () => {
    const asked = request;
    const balance = await dryRun(PATH, asked);
    const pauses = await lastPauses(balance.lastCompletedRebalance).catch(() => undefined);
    return { request: asked, plan: balance.runningRebalance, pauses };
  };
  const form = ({ draw, replan }) => {
    const onchange = ({ target }) => {
      request = { policy: target.value };
      replan();
    };
    const oninput = ({ target }) => {
      isBudgetValid = target.validity.valid;
      budgetMs = isBudgetValid && target.value !== "" ? target.valueAsNumber : null;
      draw();
    };
    const option = ([value, text]) => h("option", { value, selected: value === request.policy }, text);
    const limits = { type: "number", min: 1, max: BUDGET_MS_MAX, step: 1, inputmode: "numeric" };
    const budget = { id: "budget", ...limits, placeholder: "no limit", "aria-invalid": `${!isBudgetValid}`, oninput };
    return [
      h("label", { for: "policy" }, "Policy"),
      h("select", { id: "policy", onchange }, Object.entries(POLICIES).map(option)),
      h("label", { for: "budget" }, "Pause budget"),
      h("span", null, h("input", budget), " ms"),
    ];
  };
  confirmAction({
    title,
    planning: {
      path: PATH,
      plan,
      exactly: (preview) => exactly(preview, budgetMs),
      summary: (preview) => summary(preview.plan, budgetMs),
    },
    form: first.policy && form,
    invalid: () => (isBudgetValid ? null : INVALID_BUDGET),
    preview: (preview) => [
      h("div", null, goodTime(appendRate.isCurrent ? appendRate.value : null)),
      shown(preview, budgetMs),
    ],
    label: (preview) => {
      if (!preview) return "Rebalance";
      const { moves } = split(preview.plan);
      return moves.length > 0 ? `Move ${upTo(moves, budgetMs)}` : "Nothing to move";
    },
    isReady: (preview) => split(preview.plan).moves.length > 0,
    run: ({ location: run }) =>
      run ? { hash: `#/runs/${run.split("/").at(-1)}` } : { outcome: "Nothing had to move." },
    closed: () => appendRate.close(),
  });
}

/**
 * Noise in the load would change a plan by load, so there the moves are named too.
 * @param {Preview} preview
 * @param {number | null} budgetMs
 */
function exactly({ request, plan }, budgetMs) {
  const exact = { ...request, plan: plan.plan, ...(budgetMs && { pauseBudget: `${budgetMs}ms` }) };
  const { moves } = split(plan);
  if (plan.policy !== "load" || moves.length === 0) return exact;
  const targets = Object.fromEntries(moves.map((move) => [move.partitionId, Number(move.to)]));
  return { ...exact, partitions: moves.map((move) => move.partitionId), targets };
}

function goodTime(appendRate) {
  if (cluster.view === null) return null;
  const { tone, headline, reason } = timing(cluster.view, running(), appendRate);
  const shown = h("p", { class: `verdict ${tone}`, id: "timing" }, h("strong", null, headline), " ", said(reason));
  return tone === "good" ? advice(shown, "now is a good time") : shown;
}

// A budget is spent by transfers, so the first one always begins.
const mayStopEarly = (moves, budgetMs) => budgetMs !== null && moves.length > 1;
const upTo = (moves, budgetMs) =>
  `${mayStopEarly(moves, budgetMs) ? "up to " : ""}${plural(moves.length, "partition")}`;

function summary(plan, budgetMs) {
  const { moves, stays, skips } = split(plan);
  if (moves.length === 0 && skips.length === 0) return "Nothing has to move.";
  const parts = [`${moves.length ? upTo(moves, budgetMs) : "no partition"} would move`];
  if (stays.length) parts.push(plural(stays.length, "stays", "stay"));
  if (skips.length) parts.push(`${count(skips.length)} would be skipped`);
  return sentence(parts.join(", "));
}

function budgetEffect(moves, budgetMs, pauses) {
  const stops = `The run stops once it has paused writes for ${millis(budgetMs)} in total`;
  if (!pauses) return `${stops}, which may be after the first transfer. The other partitions then stay.`;
  const enough = Math.ceil(budgetMs / pauses.median);
  if (enough >= moves.length) return `${stops}. Going by rebalance ${pauses.rebalanceId}, that is enough for all.`;
  return `${stops}. Going by rebalance ${pauses.rebalanceId}, about ${count(enough)} would move, and the others stay.`;
}

function expectedPause(moves, pauses) {
  const expected = moves.reduce((most, move) => Math.max(most, move.expectedPauseMs ?? 0), 0);
  if (expected > 100) {
    return `Because of distance, writes to a partition pause for up to about ${millis(expected)} while it moves. None fails.`;
  }
  if (!pauses) {
    const why = pauses === null ? " There is no earlier transfer to estimate from." : "";
    return `Writes to a partition pause while it moves, usually for a few milliseconds. None fails.${why}`;
  }
  const { median, worst, transfers, rebalanceId } = pauses;
  const earlier = `In rebalance ${rebalanceId}, ${plural(transfers, "transfer")} took ${millis(worst)} at most.`;
  return `Writes to a partition pause for about ${millis(median)} while it moves, ${millis(median * moves.length)} in total. None fails. ${earlier}`;
}

// What each broker leads now, and would lead afterwards.
function beforeAndAfter(brokers) {
  const most = Math.max(0, ...brokers.flatMap((broker) => [broker.loadBefore.work, broker.loadAfter.work]));
  const gauge = (load) => h("span", { class: "gauge" }, rate(load.work), bar(load.work, most));
  const columns = ["Broker", ...["Leaders", "Load now", "Load after"].map((title) => ({ title, n: true }))];
  const row = (broker) => [
    `broker ${broker.nodeId}`,
    `${count(broker.leadersBefore)} → ${count(broker.leadersAfter)}`,
    gauge(broker.loadBefore),
    gauge(broker.loadAfter),
  ];
  return h("div", { id: "before-after" }, table("Brokers before and after", columns, brokers.map(row)));
}

// One line for each pair of brokers, largest first.
function inWords(moves) {
  const line = ({ ids, first: { from, to } }) =>
    h(
      "li",
      null,
      `Broker ${to} takes ${plural(ids.length, "partition")} over from broker ${from}: ${some(ids, NAMED_MAX)}`,
    );
  return h("ul", { class: "plain" }, together(moves, ({ from, to }) => `${from}→${to}`).map(line));
}

function skipped(skips) {
  const groups = together(skips, (skip) => `${skip.reason ?? skip.result} ${why(skip)}`);
  const row = ({ ids, first }) => [
    some(ids, NAMED_MAX),
    h("code", null, first.reason ?? first.result),
    said(why(first)),
  ];
  const columns = [{ title: "Partitions", class: "ids" }, "Reason", "Remedy"];
  return [h("h3", null, "Skipped partitions"), table("Skipped partitions", columns, groups.map(row))];
}

function transfers(moves) {
  const columns = [{ title: "Partition", n: true }, "From", "To", { title: "Lag", n: true }, "Why"];
  const row = (move) => [
    `${move.partitionId}`,
    `broker ${move.from}`,
    `broker ${move.to}`,
    bytes(move.lagBytes),
    said(why(move)),
  ];
  return h(
    "details",
    null,
    h("summary", null, "Transfers"),
    table("Transfers", columns, moves.slice(0, TRANSFERS_SHOWN_MAX).map(row)),
    moves.length > TRANSFERS_SHOWN_MAX &&
      h("p", { class: "hint" }, `${count(TRANSFERS_SHOWN_MAX)} of ${plural(moves.length, "transfer")}.`),
  );
}

function commands(exact) {
  const authorization = token.get() ? ' -H "Authorization: Bearer $EVENKEEL_TOKEN"' : "";
  const targets = Object.entries(exact.targets ?? {}).map((target) => target.join("="));
  const flags = [
    `--plan ${exact.plan}`,
    exact.policy && `--policy ${exact.policy}`,
    exact.targets && `--partition ${exact.partitions.join()} --target ${targets.join()}`,
    exact.pauseBudget && `--pause-budget ${exact.pauseBudget}`,
  ];
  return h(
    "details",
    { open: true },
    h("summary", null, "Equivalent commands"),
    command("command line", `evenkeel rebalance ${flags.filter(Boolean).join(" ")} --watch`),
    command("curl", `curl -X POST ${location.origin}${PATH}${authorization} -d '${JSON.stringify(exact)}'`),
  );
}

/**
 * @param {Preview} preview
 * @param {number | null} budgetMs
 */
function shown(preview, budgetMs) {
  const { plan, pauses } = preview;
  const { moves, skips } = split(plan);
  const lag = moves.reduce((most, move) => Math.max(most, move.lagBytes ?? 0), 0);
  const catchUp = lag > 0 && ` The new leaders lag by up to ${bytes(lag)} and catch up first.`;
  const notes = [...(plan.note?.split("\n") ?? []), plan.waiting].filter(Boolean);
  return [
    h("p", { class: "sentence", id: "plan-sentence" }, summary(plan, budgetMs)),
    h(
      "div",
      { id: "plan-note" },
      mayStopEarly(moves, budgetMs) && h("p", null, budgetEffect(moves, budgetMs, pauses)),
      notes.map((note) => h("p", null, said(sentence(note)))),
    ),
    moves.length > 0 && inWords(moves),
    plan.brokers?.length > 0 && beforeAndAfter(plan.brokers),
    moves.length > 0 && h("p", { id: "pause" }, expectedPause(moves, pauses), catchUp),
    skips.length > 0 && skipped(skips),
    moves.length > 0 && [transfers(moves), commands(exactly(preview, budgetMs))],
  ];
}
