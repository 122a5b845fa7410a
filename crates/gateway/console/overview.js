// How the cluster is, in one sentence and a few numbers; what is being done; and who leads how much.

import { actionButton } from "./action.js";
import { showActivity } from "./activity.js";
import { dated } from "./age.js";
import { ask } from "./api.js";
import { operating } from "./caller.js";
import { CHANGES, changeLink, isPending } from "./change.js";
import { cluster, running } from "./cluster.js";
import { bar, brokerLink, brokerState, facts, fill, h, partitionLink, table } from "./page.js";
import { Poll } from "./polling.js";
import { currentPlan } from "./rebalance.js";
import { said } from "./remedies.js";
import { TRAFFIC, busiestKeys, callers } from "./traffic.js";
import { afterwards, bytes, clock, count, duration, largestLag, marginTone, plural, quorumMargin, rate, split, takingPart, totalRecords, verdict } from "./words.js";

const CHANGES_SHOWN = 12;

export const spokenVerdict = () => verdict(cluster.view, running()).headline;

export function show(content) {
  // The charts draw themselves, between what is drawn here.
  const [above, charts, below] = [h("div"), h("section", { "aria-labelledby": "activity" }), h("div")];
  content.replaceChildren(above, charts, below);
  // Made again and again while it is compared.
  let plan = null;
  const compare = () => {
    plan?.close();
    plan = plan ? null : new Poll(currentPlan, render);
    render();
  };
  const render = () => {
    const { view } = cluster;
    if (view === null) return fill(above, h("h1", { tabindex: "-1" }, "Overview"), h("p", { class: "loading" }, "Waiting for the gateway…"));
    const { tone, headline, remedy, rest } = verdict(view, running());
    fill(above,
      h("h1", { class: "unseen", tabindex: "-1" }, "Overview"),
      h("section", { class: `verdict ${tone}`, "aria-label": "Verdict" },
        h("p", { class: "headline", id: "verdict" }, said(headline)), remedy && h("p", { class: "remedy" }, said(remedy)),
        rest.map((finding) => h("p", { class: "finding" }, said(finding)))),
      numbers(view),
      h("section", { "aria-labelledby": "under-way" }, h("h2", { id: "under-way" }, "In progress"), underWay(view, history)));
    fill(below,
      h("section", { "aria-labelledby": "loads" },
        h("div", { class: "section-head" }, h("h2", { id: "loads" }, "Brokers"),
          h("button", { type: "button", onclick: compare, ...operating(), id: "compare", "aria-pressed": `${plan !== null}` }, "Compare with the plan")),
        loads(view, plan?.isCurrent ? plan.value : null), plan && dated(plan, plan.isCurrent && h("p", { class: "hint", id: "comparison" }, inWords(plan.value)))),
      h("div", { class: "side-by-side" }, callers(traffic), busiestKeys(traffic)),
      h("section", { "aria-labelledby": "changes" }, h("h2", { id: "changes" }, "Leader changes since this page was opened"), changes()));
  };
  const [history, traffic] = [new Poll(CHANGES, render), new Poll(TRAFFIC, render)];
  render();
  const closeCharts = showActivity(charts);
  const close = () => {
    for (const polled of [history, traffic, plan]) polled?.close();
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
    ["Records", totalRecords(view)],
  );
}

async function resume() {
  await ask("PUT", "/ESCManager/internal/ownership/resume");
  return "Rebalancing is resumed.";
}

function underWay(view, history) {
  const sources = [cluster.balance, history];
  const [change, running] = [history.value?.changes.find(isPending), cluster.balance.value?.runningRebalance];
  const lines = [];
  if (change) lines.push(h("li", null, changeLink(change, `Change ${change.id}`), ` since ${clock(change.startedAt)}: ${change.summary}`));
  if (running) {
    const partitions = takingPart(running);
    const done = partitions.filter((partition) => partition.progress === "COMPLETED").length;
    lines.push(h("li", null, h("a", { href: `#/runs/${running.rebalanceId}` }, `Rebalance ${running.rebalanceId}`), ` since ${clock(running.startedAt)}: ${count(done)} of ${plural(partitions.length, "partition")} done`, running.cancelRequested && ", cancelling"));
  }
  if (view.health.paused) lines.push(h("li", null, "Rebalancing is paused. ", actionButton({ id: "resume", label: "Resume", title: "Resume rebalancing", run: resume })));
  for (const broker of view.brokers) {
    if (broker.drained) lines.push(h("li", null, brokerLink(broker.nodeId), ` is drained${broker.leaders ? ` and still leads ${count(broker.leaders)}` : ""}`));
    if (broker.stopping && broker.reachable) lines.push(h("li", null, brokerLink(broker.nodeId), " is stopping and transferring its leaders"));
  }
  const unsure = sources.find((source) => source.isOld) ?? sources.find((source) => !source.isCurrent);
  return dated(unsure ?? history, lines.length ? h("ul", { class: "plain" }, lines) : !unsure && h("p", { class: "none" }, "Nothing."));
}

function loads(view, plan) {
  const after = plan && afterwards(view, plan);
  const mostLeaders = Math.max(1, ...view.brokers.map((broker) => Math.max(broker.leaders, broker.primaries)));
  const mostRecords = Math.max(1, ...view.brokers.map((broker) => broker.records));
  const mostLoad = Math.max(0, ...view.brokers.map((broker) => broker.load?.work ?? 0));
  const columns = ["Broker", "State", { title: "Leaders", n: true }, { title: "", class: "wide" }, { title: "Preferred for", n: true }, after && { title: "Planned", n: true },
    { title: "Load", n: true }, { title: "", class: "wide" }, { title: "Records led", n: true }, { title: "", class: "wide" }, after && { title: "Planned", n: true }, { title: "Disk free", n: true }].filter(Boolean);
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
  const outage = ({ to, outage }) => (to === null ? "since then" : outage ? `${outage.isExact ? "" : "at least "}${duration(outage.ms)}` : "–");
  return table("Leader changes", ["Time", "Partition", "From", "To", { title: "No known leader", n: true }, { title: "Term", n: true }],
    cluster.changes.slice(0, CHANGES_SHOWN).map((change) => [time(change), partitionLink(change.partitionId), by(change.from), change.to === change.from ? [by(change.to), " again"] : by(change.to), outage(change), count(change.term)]), "None.");
}
