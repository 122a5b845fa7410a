// The brokers in the cluster map, what can be done with each, and the changes so far.

import { dated } from "./age.js";
import { operating } from "./caller.js";
import { CHANGES, changeLink, isPending, progress, status, took, warnings } from "./change.js";
import { openChange } from "./change_plan.js";
import { cluster } from "./cluster.js";
import { brokerLink, brokerState, facts, fill, h, table } from "./page.js";
import { OFTEN_MS, Poll } from "./polling.js";
import { bytes, clock, count, some } from "./words.js";

const STATE_TONES = { ACTIVE: "good", WAITING: "note", LEAVING: "warn", LEFT: "same" };

const isMember = (broker) => broker.state === "ACTIVE" || broker.state === "LEAVING";
const canJoin = (broker) => !isMember(broker) && broker.reachable;

function openAdd(nodes) {
  openChange({
    title: `Add ${nodes.length === 1 ? "broker" : "brokers"} ${some(nodes)}`,
    verb: "Add",
    choices: [{ request: { add: nodes }, commandLine: `evenkeel cluster add ${nodes.join(" ")}` }],
  });
}

function openDecommission(node) {
  openChange({
    title: `Decommission broker ${node}`,
    verb: "Decommission",
    choices: [{ request: { remove: [node] }, commandLine: `evenkeel cluster decommission ${node}` }],
  });
}

function openReplace(broker, spares) {
  const node = broker.nodeId;
  // One from another zone may be refused, so it is not the first choice.
  const isElsewhere = (spare) => Number(spare.zone !== broker.zone);
  const ranked = [...spares].sort((a, b) => isElsewhere(a) - isElsewhere(b));
  openChange({
    title: `Replace broker ${node}`,
    verb: "Replace",
    question: "With",
    choices: ranked.map(({ nodeId, zone }) => ({
      label: zone ? `broker ${nodeId} in ${zone}` : `broker ${nodeId}`,
      request: { add: [nodeId], remove: [node] },
      commandLine: `evenkeel cluster replace ${node} --with ${nodeId}`,
    })),
  });
}

function actions(broker, spares, disabled) {
  const node = broker.nodeId;
  const button = (verb, onclick) => {
    const names = { id: `${verb.toLowerCase()}-${node}`, "aria-label": `${verb} broker ${node}` };
    return h("button", { type: "button", ...names, ...operating(disabled), onclick }, `${verb}…`);
  };
  if (!isMember(broker)) return canJoin(broker) && button("Add", () => openAdd([node]));
  return [
    button("Decommission", () => openDecommission(node)),
    spares.length > 0 && button("Replace", () => openReplace(broker, spares)),
  ];
}

// The stream has only the members.
function condition({ nodeId, reachable, state }) {
  const member = cluster.view?.brokers.find((broker) => broker.nodeId === nodeId);
  if (member) return member.state !== "up" && [" ", brokerState(member)];
  return !reachable && state !== "LEFT" && [" ", brokerState({ state: "down" })];
}

function brokersTable({ brokers }, isChanging) {
  const spares = brokers.filter(canJoin);
  const numbers = ["Replicas", "Leads", "Size"].map((title) => ({ title, n: true }));
  const columns = ["Broker", "State", { title: "Zone", class: "text" }, "Address", ...numbers];
  const row = (broker) => [
    isMember(broker) ? brokerLink(broker.nodeId) : `broker ${broker.nodeId}`,
    [h("span", { class: `state ${STATE_TONES[broker.state]}` }, broker.state.toLowerCase()), condition(broker)],
    h("bdi", null, broker.zone || "–"),
    h("code", null, broker.address),
    count(broker.replicas),
    count(broker.leaders),
    bytes(broker.bytes),
    actions(broker, spares, isChanging),
  ];
  const waiting = spares.filter((broker) => broker.state === "WAITING").map((broker) => broker.nodeId);
  const addAll = { type: "button", id: "add-all", ...operating(isChanging), onclick: () => openAdd(waiting) };
  return [
    h(
      "div",
      { class: "section-head" },
      h("h2", null, "Brokers"),
      waiting.length > 1 && h("button", addAll, `Add all ${count(waiting.length)} waiting…`),
    ),
    table("Brokers", [...columns, { title: "Actions", class: "buttons" }], brokers.map(row)),
    h("p", { class: "hint" }, "To add or replace a broker, start the new one with cluster.join. It then waits here."),
  ];
}

function mapFacts(map) {
  const members = map.brokers.filter(isMember);
  const zones = new Set(members.map((broker) => broker.zone).filter(Boolean));
  return facts(
    ["Members", count(members.length)],
    ["Zones", zones.size > 0 ? count(zones.size) : "–"],
    ["Replication factor", count(map.replicationFactor)],
    map.leaderZones.length > 0 && ["Leader zones", map.leaderZones.join(", ")],
    map.unfinishedSplits?.length > 0 && ["Unfinished splits", count(map.unfinishedSplits.length)],
    ["Map version", count(map.version)],
  );
}

function historyTable(changes) {
  const numbers = ["Copies", "Copied"].map((title) => ({ title, n: true }));
  const columns = [{ title: "Change", n: true }, "Status", "Request", "Caller", "Started", "Duration", ...numbers];
  const row = (change) => [
    changeLink(change, `${change.id}`),
    status(change),
    change.summary,
    change.requestedBy,
    clock(change.startedAt),
    took(change),
    count(change.copiesDone),
    bytes(change.bytesDone),
  ];
  return table("Changes, newest first", columns, changes.map(row), "No changes yet.");
}

export function show(content) {
  const draw = () => {
    const pending = history.value?.changes.find(isPending);
    fill(
      content,
      h("h1", { tabindex: "-1" }, "Cluster"),
      h("div", null, pending && dated(history, progress(pending, history, changeLink(pending, "Show details")))),
      dated(
        map,
        h("div", null, map.value && warnings(map.value.warnings)),
        h("div", { id: "brokers" }, map.value && [mapFacts(map.value), brokersTable(map.value, Boolean(pending))]),
      ),
      h("h2", null, "Changes"),
      h("div", { id: "changes" }, dated(history, history.value && historyTable(history.value.changes))),
    );
  };
  const map = new Poll("/cluster/v2/map", draw);
  const history = new Poll(CHANGES, draw, OFTEN_MS);
  draw();
  const close = () => {
    map.close();
    history.close();
  };
  return { title: "Cluster", update: draw, close };
}
