// How the cluster is, in one sentence and a few numbers; what is being done; and who leads how much.

import { showActivity } from "./activity.js";
import { ask } from "./api.js";
import { operating } from "./caller.js";
import { CHANGES, changeLink, isPending } from "./change.js";
import { cluster, look } from "./cluster.js";
import { bar, brokerLink, facts, fill, h, partitionLink, table, trouble } from "./page.js";
import { poll } from "./polling.js";
import { planFor } from "./rebalance.js";
import { afterwards, bytes, clock, count, largestLag, marginTone, plural, quorumMargin, rate, split, takingPart, verdict } from "./words.js";

const CHANGES_SHOWN = 12;
const CHANGES_POLL_MS = 5_000;

export const spokenVerdict = () => verdict(cluster.view, cluster.operations).headline;

export function show(content) {
  // The charts draw themselves, between what is drawn here.
  const [above, charts, below] = [h("div"), h("section", { "aria-labelledby": "activity" }), h("div")];
  content.replaceChildren(above, charts, below);
  let plan = null;
  let planError = null;
  let planning = false;
  // A plan is of the leaders that there were.
  let plannedFor = null;
  let resumeError = null;
  const resume = async () => {
    try {
      await ask("PUT", "/ESCManager/internal/ownership/resume");
      resumeError = null;
      look();
    } catch (error) {
      resumeError = error;
      render();
    }
  };
  const leaders = () => cluster.view.partitions.map((partition) => partition.leader).join();
  const compare = async () => {
    [planning, plannedFor] = [true, leaders()];
    render();
    try {
      [plan, planError] = [(await planFor({})).runningRebalance, null];
    } catch (error) {
      [plan, planError] = [null, error];
    }
    planning = false;
    render();
  };
  const render = () => {
    const { view, operations, heardAt, live } = cluster;
    if (view === null) return fill(above, h("h1", { tabindex: "-1" }, "Overview"), h("p", { class: "loading" }, "Waiting for the gateway…"));
    if (plan && plannedFor !== leaders()) plan = null;
    const { tone, headline, remedy, rest } = verdict(view, operations);
    fill(above,
      h("h1", { class: "unseen", tabindex: "-1" }, "Overview"),
      h("section", { class: `verdict ${live ? tone : "warn"}`, "aria-label": "Verdict" },
        h("p", { class: "headline", id: "verdict" }, !live && `No update since ${clock(heardAt)}. Last known state: `, headline), remedy && h("p", { class: "remedy" }, withCode(remedy)),
        rest.map((finding) => h("p", { class: "finding" }, withCode(finding)))),
      numbers(view),
      h("section", { "aria-labelledby": "under-way" }, h("h2", { id: "under-way" }, "In progress"), underWay(view, operations, history.value?.changes.find(isPending), resume), resumeError && trouble(resumeError)));
    fill(below,
      h("section", { "aria-labelledby": "loads" },
        h("div", { class: "section-head" }, h("h2", { id: "loads" }, "Brokers"),
          h("button", { type: "button", onclick: compare, ...operating(planning), id: "compare" }, planning ? "Planning…" : plan ? "Plan again" : "Compare with the plan")),
        loads(view, plan), planError && trouble(planError), plan && h("p", { class: "hint" }, inWords(plan))),
      h("section", { "aria-labelledby": "changes" }, h("h2", { id: "changes" }, "Leader changes since this page was opened"), changes()));
  };
  const history = poll(CHANGES, CHANGES_POLL_MS, render);
  render();
  const closeCharts = showActivity(charts);
  const close = () => {
    history.close();
    closeCharts();
  };
  return { title: "Overview", update: render, close };
}

function numbers(view) {
  const margin = quorumMargin(view);
  const partitions = view.partitions.length;
  const led = view.partitions.filter((partition) => partition.leader !== null).length;
  const home = view.partitions.filter((partition) => partition.leader !== null && partition.leader === partition.primary).length;
  const off = view.partitions.some((partition) => partition.leader !== null && !partition.balanced);
  const there = view.brokers.filter((broker) => broker.reachable).length;
  return facts(
    ["Quorum margin", margin === Infinity ? "–" : margin < 0 ? "lost" : `${margin}`, marginTone(margin, view.replicationFactor)],
    ["Brokers", `${there} of ${view.brokers.length}`, there < view.brokers.length ? "warn" : null],
    ["With a leader", `${count(led)} of ${count(partitions)}`, led < partitions ? "bad" : null],
    ["On preferred leader", `${count(home)} of ${count(partitions)}`, off ? "note" : null],
    ["Largest lag", largestLag(view)],
    ["Records", count(view.partitions.reduce((sum, partition) => sum + partition.records, 0))],
  );
}

function underWay(view, { running, paused }, change, resume) {
  const lines = [];
  if (change) lines.push(h("li", null, changeLink(change, `Change ${change.id}`), ` since ${clock(change.startedAt)}: ${change.summary}`));
  if (running) {
    const partitions = takingPart(running);
    const done = partitions.filter((partition) => partition.progress === "COMPLETED").length;
    lines.push(h("li", null, h("a", { href: `#/runs/${running.rebalanceId}` }, `Rebalance ${running.rebalanceId}`), ` since ${clock(running.startedAt)}: ${count(done)} of ${plural(partitions.length, "partition")} done`, running.cancelRequested && ", cancelling"));
  }
  if (paused) lines.push(h("li", null, "Rebalancing is paused. ", h("button", { type: "button", id: "resume", onclick: resume, ...operating() }, "Resume")));
  for (const broker of view.brokers) {
    if (broker.drained) lines.push(h("li", null, brokerLink(broker.nodeId), ` is drained${broker.leaders ? ` and still leads ${count(broker.leaders)}` : ""}`));
    if (broker.stopping && broker.reachable) lines.push(h("li", null, brokerLink(broker.nodeId), " is stopping and transferring its leaders"));
  }
  return lines.length ? h("ul", { class: "plain" }, lines) : h("p", { class: "none" }, "Nothing.");
}

export function brokerState(broker) {
  const [tone, word] = !broker.reachable ? ["bad", "down"] : broker.diskFull ? ["bad", "disk full"] : broker.diskHangs ? ["bad", "disk hung"] : broker.stateDamaged ? ["bad", "damaged"] : broker.stopping ? ["warn", "stopping"] : broker.drained ? ["note", "drained"] : ["good", "up"];
  return h("span", { class: `state ${tone}` }, word);
}

function loads(view, plan) {
  const after = plan && afterwards(view, plan);
  const mostLeaders = Math.max(1, ...view.brokers.map((broker) => Math.max(broker.leaders, broker.primaries)));
  const mostRecords = Math.max(1, ...view.brokers.map((broker) => broker.records));
  const mostLoad = Math.max(0, ...view.brokers.map((broker) => broker.load?.work ?? 0));
  const columns = ["Broker", "State", { title: "Leaders", n: true }, { title: "", class: "wide" }, { title: "Preferred for", n: true }, after && { title: "Planned", n: true },
    { title: "Load", n: true }, { title: "", class: "wide" }, { title: "Records", n: true }, { title: "", class: "wide" }, after && { title: "Planned", n: true }, { title: "Disk free", n: true }].filter(Boolean);
  const change = (before, planned) => h("span", { class: planned === before ? "same" : "differs" }, count(planned), planned !== before && h("span", { class: "delta" }, ` ${planned > before ? "+" : "−"}${count(Math.abs(planned - before))}`));
  return table("Leaders, load and records per broker", columns, view.brokers.map((broker) => {
    const planned = after?.get(broker.nodeId);
    return [brokerLink(broker.nodeId), brokerState(broker), count(broker.leaders), bar(broker.leaders, mostLeaders, broker.primaries), count(broker.primaries), planned && change(broker.leaders, planned.leaders),
      rate(broker.load?.work), bar(broker.load?.work ?? 0, mostLoad), count(broker.records), bar(broker.records, mostRecords), planned && change(broker.records, planned.records), bytes(broker.reachable ? broker.diskFreeBytes : null)].filter((cell) => cell !== null && cell !== undefined);
  }));
}

function inWords(plan) {
  const { moves, skips } = split(plan);
  const skipped = skips.length ? `; ${plural(skips.length, "partition")} would be skipped` : "";
  return moves.length === 0 && skips.length === 0 ? "Nothing has to move." : `A rebalance now would move ${plural(moves.length, "partition")}${skipped}. Press Rebalance to see which.`;
}

function changes() {
  const by = (node) => (node === null ? "none" : brokerLink(node));
  const time = ({ since, at }) => (since && clock(since) !== clock(at) ? `between ${clock(since)} and ${clock(at)}` : clock(at));
  return table("Leader changes", ["Time", "Partition", "From", "To", { title: "Term", n: true }],
    cluster.changes.slice(0, CHANGES_SHOWN).map((change) => [time(change), partitionLink(change.partitionId), by(change.from), by(change.to), count(change.term)]), "None.");
}

function withCode(text) {
  return text.split("`").map((part, at) => (at % 2 ? h("code", null, part) : part));
}
