// The dialogue before a rebalance: the plan in words, what is skipped and why, how long writes will wait, and the same
// thing for a terminal. What is started is this plan and no other.

import { ask, token } from "./api.js";
import { cluster, look, subscribe } from "./cluster.js";
import { lastPauses, recentAppendRate, timing } from "./forecast.js";
import { announce, bar, command, dialog, fill, h, isOpen, table, trouble } from "./page.js";
import { bytes, count, millis, plural, rate, some, split, together, why } from "./words.js";

const PATH = "/cluster/v2/rebalance";
// Partitions that are named in a sentence.
const NAMED_MAX = 12;
const POLICIES = {
  primary: "preferred leaders",
  "even-count": "equal leaders per broker",
  records: "equal records per broker",
  load: "equal load per broker",
};

// A dry run: the balance, whose `runningRebalance` is the plan.
export const planFor = async (body) => (await ask("POST", `${PATH}?dryRun=true`, { body })).value;

export const openRebalance = () => open("Rebalance leadership", { policy: cluster.view?.health.policy ?? "primary" });

// A transfer is a run of one partition with a given target.
export const openTransfer = (id, node) => open(`Transfer partition ${id} to broker ${node}`, { partitions: [id], targets: { [id]: node } });

function open(title, request) {
  dialog(title, (body, close) => {
    // What the forecast rests on. `pauses` is undefined if earlier runs could not be read.
    let appendRate = null;
    let pauses;
    let [balance, error, busy, asked] = [null, null, true, 0];

    const plan = async () => {
      const turn = ++asked;
      [busy, error] = [true, null];
      render();
      recentAppendRate().then((recent) => {
        appendRate = recent;
        retime();
      });
      try {
        const answer = await planFor(request);
        const earlier = await lastPauses(answer.lastCompletedRebalance).catch(() => undefined);
        if (turn === asked) [balance, pauses] = [answer, earlier];
      } catch (failed) {
        if (turn === asked) [balance, error] = [null, failed];
      }
      if (turn !== asked) return;
      busy = false;
      render();
      if (balance) announce(sentence(balance.runningRebalance));
    };
    const start = async () => {
      [busy, error] = [true, null];
      render();
      try {
        const { location: run } = await ask("POST", PATH, { body: exactly(balance.runningRebalance, request) });
        // Whoever has left the dialogue meanwhile stays where they are.
        const isLeft = !isOpen(body);
        close();
        look();
        if (!run) announce("Nothing had to move.");
        else if (!isLeft) location.hash = `#/runs/${run.split("/").at(-1)}`;
      } catch (failed) {
        if (failed.reason === "PLAN_CHANGED") await plan();
        [busy, error] = [false, failed];
        render();
      }
    };
    const choose = (event) => {
      request.policy = event.target.value;
      plan();
    };
    const limit = (event) => {
      const ms = Number(event.target.value);
      if (event.target.value !== "" && ms > 0) request.pauseBudget = `PT${ms / 1000}S`;
      else delete request.pauseBudget;
      plan();
    };
    const goodTime = () => {
      if (cluster.view === null) return null;
      const { tone, headline, reason } = timing(cluster.view, cluster.operations, appendRate);
      return h("p", { class: `verdict ${tone}`, id: "timing" }, h("strong", null, headline), ` ${reason}`);
    };
    const retime = () => fill(body.querySelector(".timing"), goodTime());
    const render = () => {
      const planned = balance?.runningRebalance;
      const moves = planned ? split(planned).moves.length : 0;
      const ready = moves > 0 && !busy && balance.state !== "BALANCING";
      const label = moves > 0 ? `Move ${plural(moves, "partition")}` : planned ? "Nothing to move" : "Rebalance";
      fill(body,
        request.policy && h("div", { class: "form" },
          h("label", { for: "policy" }, "Policy"),
          h("select", { id: "policy", onchange: choose }, Object.entries(POLICIES).map(([value, title]) => h("option", { value, selected: value === request.policy }, title))),
          h("label", { for: "budget" }, "Pause budget"),
          h("span", null, h("input", { id: "budget", type: "number", min: "1", step: "1", inputmode: "numeric", placeholder: "no limit", onchange: limit }), " ms")),
        h("div", { class: "timing" }, goodTime()),
        h("div", { class: "plan", "aria-busy": busy ? "true" : "false" }, planned ? shown(planned, balance, request, pauses) : busy ? h("p", { class: "loading" }, "Checking replication lag…") : null),
        h("div", null, error && trouble(error)),
        h("div", { class: "actions" },
          h("button", { type: "button", onclick: close }, "Close"),
          h("button", { type: "button", onclick: plan, disabled: busy }, "Plan again"),
          h("button", { type: "button", class: "primary", id: "start", onclick: start, disabled: !ready }, label)));
    };
    body.closest("dialog").addEventListener("close", subscribe(retime));
    plan();
  });
}

// The request that runs this plan and no other. Noise in the load changes a plan's fingerprint, so there the moves are named.
function exactly(plan, request) {
  if (plan.policy !== "load") return { ...request, plan: plan.plan };
  const { moves } = split(plan);
  return { ...request, partitions: moves.map((move) => move.partitionId), targets: Object.fromEntries(moves.map((move) => [move.partitionId, Number(move.to)])) };
}

// What each broker leads now, and would lead afterwards.
function beforeAndAfter(brokers) {
  const most = Math.max(0, ...brokers.flatMap((broker) => [broker.loadBefore.work, broker.loadAfter.work]));
  const gauge = (load) => h("span", { class: "gauge" }, rate(load.work), bar(load.work, most));
  return h("div", { id: "before-after" }, table("Brokers before and after", ["Broker", ...["Leaders", "Load now", "Load after"].map((title) => ({ title, n: true }))],
    brokers.map((broker) => [`broker ${broker.nodeId}`, `${count(broker.leadersBefore)} → ${count(broker.leadersAfter)}`, gauge(broker.loadBefore), gauge(broker.loadAfter)])));
}

function sentence(plan) {
  const { moves, stays, skips } = split(plan);
  if (moves.length === 0 && skips.length === 0) return "Nothing has to move.";
  const parts = [`${moves.length ? plural(moves.length, "partition") : "No partition"} would move`];
  if (stays.length) parts.push(plural(stays.length, "stays", "stay"));
  if (skips.length) parts.push(`${count(skips.length)} would be skipped`);
  return `${parts.join(", ")}.`;
}

// "broker 1 takes 3 from broker 0 (partitions 2, 5, 8)", largest first.
function inWords(moves) {
  const groups = together(moves, ({ from, to }) => `${from}→${to}`);
  return h("ul", { class: "plain" }, groups.map(({ ids, first: { from, to } }) => h("li", null,
    `Broker ${to} takes ${plural(ids.length, "partition")} over from broker ${from}: ${some(ids, NAMED_MAX)}`)));
}

function shown(plan, balance, request, pause) {
  const { moves, skips } = split(plan);
  const { running } = cluster.operations;
  const expected = Math.max(0, ...moves.map((move) => move.expectedPauseMs ?? 0));
  const wait = moves.length === 0 ? null : expected > 100
    ? `Because of distance, writes to a partition pause for up to about ${millis(expected)} while it moves. None fails.` : !pause
    ? `Writes to a partition pause while it moves, usually for a few milliseconds. None fails.${pause === null ? " There is no earlier transfer to estimate from." : ""}`
    : `Writes to a partition pause for about ${millis(pause.median)} while it moves, ${millis(pause.median * moves.length)} in total. None fails. In rebalance ${pause.rebalanceId}, ${plural(pause.transfers, "transfer")} took ${millis(pause.worst)} at most.`;
  const lag = Math.max(0, ...moves.map((move) => move.lagBytes ?? 0));
  const authorization = token.get() ? " -H \"Authorization: Bearer $EVENKEEL_TOKEN\"" : "";
  const exact = exactly(plan, request);
  const body = JSON.stringify(exact);
  const budget = request.pauseBudget ? ` --pause-budget ${Math.round(1000 * Number(request.pauseBudget.slice(2, -1)))}ms` : "";
  const flags = [exact.plan && `--plan ${exact.plan}`, exact.policy && `--policy ${exact.policy}`,
    exact.targets && `--partition ${exact.partitions.join()} --target ${Object.entries(exact.targets).map((target) => target.join("=")).join()}`];
  return [
    h("p", { class: "sentence", id: "plan-sentence" }, sentence(plan)),
    plan.note && h("p", { id: "plan-note" }, plan.note[0].toUpperCase() + plan.note.slice(1).replace(/\.?$/, ".")),
    balance.state === "BALANCING" && h("p", { class: "trouble" }, "A rebalance is running: wait for it", running && [", or ", h("a", { href: `#/runs/${running.rebalanceId}` }, "view it")], "."),
    moves.length > 0 && inWords(moves),
    plan.brokers?.length > 0 && beforeAndAfter(plan.brokers),
    wait && h("p", { id: "pause" }, wait, lag > 0 && ` The new leaders lag by up to ${bytes(lag)} and catch up first.`),
    skips.length > 0 && h("h3", null, "Skipped partitions"),
    skips.length > 0 && table("Skipped partitions", [{ title: "Partitions", class: "ids" }, "Reason", "Remedy"],
      together(skips, (skip) => `${skip.reason ?? skip.result} ${why(skip)}`).map(({ ids, first }) => [some(ids, NAMED_MAX), h("code", null, first.reason ?? first.result), why(first)])),
    moves.length > 0 && h("details", null, h("summary", null, "Transfers"), table("Transfers", [{ title: "Partition", n: true }, "From", "To", { title: "Lag", n: true }, "Why"], moves.map((move) => [`${move.partitionId}`, `broker ${move.from}`, `broker ${move.to}`, bytes(move.lagBytes), why(move)]))),
    moves.length > 0 && h("details", { open: true }, h("summary", null, "Equivalent commands"),
      command("command line", `evenkeel rebalance ${flags.filter(Boolean).join(" ")}${budget} --watch`),
      command("curl", `curl -X POST ${location.origin}${PATH}${authorization} -d '${body}'`)),
  ];
}
