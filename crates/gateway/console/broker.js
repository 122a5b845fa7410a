// One broker: its machine, what a restart would cost, what it leads; and draining it.

import { actionButton, confirmAction } from "./action.js";
import { advice, dated } from "./age.js";
import { ask } from "./api.js";
import { operating } from "./caller.js";
import { cluster } from "./cluster.js";
import { bar, brokerState, facts, fill, h, partitionLink, table } from "./page.js";
import { sorted } from "./partition_list.js";
import { Poll } from "./polling.js";
import { said } from "./remedies.js";
import { bytes, count, duration, ifLed, plural, priority, rate, role, some, together } from "./words.js";

const EXPIRES_SOON_MS = 14 * 86_400_000;
// Partitions that are named in a row.
const NAMED_MAX = 24;
const ROWS_MAX = 50;

const find = (node) => cluster.view?.brokers.find((broker) => broker.nodeId === node);
const states = () => cluster.view?.brokers.map((broker) => broker.state).join(";");

export function show(content, id) {
  const render = () => {
    const [{ view }, broker] = [cluster, find(Number(id))];
    fill(content, h("h1", { tabindex: "-1" }, `Broker ${id}`),
      view === null ? h("p", { class: "loading" }, "Waiting for the gateway…") : broker ? shown(view, broker, risk) : h("p", null, "There is no such broker in this gateway's cluster.brokers."));
  };
  const risk = new Poll(`/cluster/v2/brokers/${id}/restart-risk`, render);
  let known = states();
  // What was safe before another broker failed is old at once.
  const update = () => {
    if (known !== states() && risk.heardAt) risk.outdate();
    if (known !== states()) risk.again();
    known = states();
    render();
  };
  render();
  return { title: `Broker ${id}`, update, close: () => risk.close() };
}

const drainPath = (node) => `/cluster/v2/brokers/${node}/drain`;

// A drain has no plan: it holds for whatever the broker leads, now or later.
function confirmDrain(node) {
  confirmAction({
    title: `Drain broker ${node}?`,
    preview: () => {
      const { leaders, reachable } = find(node) ?? {};
      const idle = reachable ? "It leads nothing now." : "It is down.";
      return h("p", null, leaders ? `Leadership of ${plural(leaders, "partition")} moves to other brokers. Writes to each pause for a few milliseconds.` : idle, " It keeps its replicas, and leads nothing until it is undrained, even after restarts.");
    },
    label: () => "Drain",
    run: async () => {
      const { rebalanceId } = (await ask("PUT", drainPath(node))).value;
      return { hash: rebalanceId ? `#/runs/${rebalanceId}` : `#/brokers/${node}`, outcome: `Broker ${node} is drained.` };
    },
  });
}

function undrainButton(node) {
  const run = () => ask("DELETE", drainPath(node)).then(() => `Broker ${node} may lead again.`);
  return actionButton({ id: "undrain", label: "Undrain", title: `Undrain broker ${node}`, run });
}

function certificate(broker) {
  if (broker.certificateExpiresAt === null) return null;
  const left = new Date(broker.certificateExpiresAt) - Date.now();
  return ["Certificate", left < 0 ? "expired" : `expires in ${duration(left)}`, left < 0 ? "bad" : left < EXPIRES_SOON_MS ? "warn" : null];
}

function shown(view, broker, risk) {
  const held = view.partitions.filter((partition) => partition.replicas.some((replica) => replica.nodeId === broker.nodeId));
  // What a broker that is away told last is old.
  const used = !broker.reachable || broker.diskSizeBytes === null ? null : broker.diskSizeBytes - (broker.diskFreeBytes ?? 0);
  const drain = broker.drained ? undrainButton(broker.nodeId) : h("button", { type: "button", id: "drain", onclick: () => confirmDrain(broker.nodeId), ...operating() }, "Drain…");
  return [
    h("div", { class: "tools" }, brokerState(broker), h("code", null, `${broker.host}:${broker.port}`), drain),
    facts(["Leads", `${count(broker.leaders)} of ${plural(broker.replicas, "replica")}`], ["Preferred for", count(broker.primaries)], ["Load", rate(broker.load?.work)], ["Records led", count(broker.records)],
      ["Replicated since start", bytes(broker.replicatedBytesTotal)],
      used !== null && ["Disk", [`${bytes(broker.diskFreeBytes)} free of ${bytes(broker.diskSizeBytes)}`, bar(used, broker.diskSizeBytes)], broker.diskFreeBytes * 10 < broker.diskSizeBytes ? "warn" : null],
      ...Object.entries(broker.roundTripsMs ?? {}).map(([peer, ms]) => [`Round trip to broker ${peer}`, ms === 0 ? "under 1 ms" : `${count(ms)} ms`]),
      certificate(broker), ["Version", broker.version || "–"], ["Id", h("code", null, broker.uuid || "–")]),
    // One that is away cannot be restarted, only started.
    h("div", null, broker.reachable && h("section", { "aria-labelledby": "risk" }, h("h2", { id: "risk" }, "Restart risk"), dated(risk, risk.value && restart(risk.value)))),
    h("h2", null, "Partitions"),
    table(`Partitions with a replica on broker ${broker.nodeId}`, [{ title: "Partition", n: true }, "Role", { title: "Priority", n: true }, { title: "Lag, entries", n: true }, { title: "Lag, bytes", n: true }, { title: "Load", n: true }, { title: "Records", n: true }],
      (held.length > ROWS_MAX ? sorted(held, "load").slice(0, ROWS_MAX) : held).map((partition) => {
        const replica = partition.replicas.find((one) => one.nodeId === broker.nodeId);
        return [partitionLink(partition.partitionId), h("span", { class: `role ${replica.role}` }, role(replica, view.brokers)), priority(replica, partition), count(replica.lagEntries), bytes(replica.lagBytes), rate(partition.load?.work), count(ifLed(partition, partition.records))];
      }), "None."),
    held.length > ROWS_MAX && h("p", { class: "hint" }, `The ${ROWS_MAX} hottest. `, h("a", { href: `#/partitions?search=broker+${broker.nodeId}` }, `Show all ${count(held.length)}`)),
  ];
}

function restart(risk) {
  const yes = (value, word) => (value ? h("span", { class: "state bad" }, word) : h("span", { class: "state same" }, "no"));
  const at = risk.partitions.filter((partition) => partition.losesAvailability || partition.losesDurability || partition.detail);
  const verdict = h("p", null, h("span", { class: `state ${risk.safe ? "good" : "bad"}` }, risk.safe ? "safe" : "not safe"), " ", said(risk.verdict));
  return [
    risk.safe ? advice(verdict, "the broker can restart now") : verdict,
    at.length > 0 && table("Partitions at risk", [{ title: "Partitions", class: "ids" }, "Would be unavailable", "Could lose records", "Why"],
      together(at, (partition) => `${partition.losesAvailability} ${partition.losesDurability} ${partition.detail}`).map(({ ids, first }) => [
        some(ids.map((id) => (id === 0 ? "the system group" : id)), NAMED_MAX), yes(first.losesAvailability, "yes"), yes(first.losesDurability, "yes"), said(first.detail)])),
  ];
}
