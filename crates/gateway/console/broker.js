// One broker: its machine, what a restart would cost, what it leads; and draining it.

import { ask as send, get } from "./api.js";
import { operating } from "./caller.js";
import { cluster, look } from "./cluster.js";
import { brokerState } from "./overview.js";
import { announce, bar, dialog, facts, fill, h, partitionLink, table, trouble } from "./page.js";
import { sorted } from "./partition_list.js";
import { bytes, count, duration, plural, priority, rate, role, some, together } from "./words.js";

const RISK_MS = 5_000;
const EXPIRES_SOON_MS = 14 * 86_400_000;
// Partitions that are named in a row.
const NAMED_MAX = 24;
const ROWS_MAX = 50;

export function show(content, id) {
  const node = Number(id);
  let [risk, error, busy] = [null, null, false];
  const assess = async () => {
    // Who comes back to the page is not told what was safe when they left. A gateway that does not tell has
    // no such endpoint, and the page no such section.
    risk = document.visibilityState === "visible" ? await get(`/cluster/v2/brokers/${id}/restart-risk`).catch(() => null) : null;
    render();
  };
  const act = async (method) => {
    [busy, error] = [true, null];
    render();
    try {
      const { value } = await send(method, `/cluster/v2/brokers/${id}/drain`);
      announce(method === "PUT" ? `Broker ${id} is drained.` : `Broker ${id} may lead again.`);
      look();
      // Whoever has gone to another page meanwhile stays there.
      if (value.rebalanceId && content.isConnected) location.hash = `#/runs/${value.rebalanceId}`;
    } catch (failed) {
      error = failed;
    }
    busy = false;
    render();
  };
  const render = () => {
    const { view } = cluster;
    const broker = view?.brokers.find((one) => one.nodeId === node);
    fill(content, h("h1", { tabindex: "-1" }, `Broker ${id}`),
      view === null ? h("p", { class: "loading" }, "Waiting for the gateway…") : broker ? shown(view, broker, risk, busy, act) : h("p", null, "There is no such broker in this gateway's cluster.brokers."),
      h("div", null, error && trouble(error)));
  };
  render();
  assess();
  const ticking = setInterval(assess, RISK_MS);
  document.addEventListener("visibilitychange", assess);
  return {
    title: `Broker ${id}`,
    update: (what) => what === "view" && render(),
    close: () => {
      clearInterval(ticking);
      document.removeEventListener("visibilitychange", assess);
    },
  };
}

function confirmDrain(broker, act) {
  dialog(`Drain broker ${broker.nodeId}?`, (body, close) => {
    const go = () => {
      close();
      act("PUT");
    };
    body.append(
      h("p", null, broker.leaders ? `Leadership of ${plural(broker.leaders, "partition")} moves to other brokers. Writes to each pause for a few milliseconds.` : "It leads nothing now.", " It keeps replicating, and leads nothing until it is undrained, even after restarts."),
      h("div", { class: "actions" }, h("button", { type: "button", onclick: close }, "Close"), h("button", { type: "button", class: "primary", id: "confirm-drain", onclick: go }, "Drain")));
  });
}

function certificate(broker) {
  if (broker.certificateExpiresAt === null) return null;
  const left = new Date(broker.certificateExpiresAt) - Date.now();
  return ["Certificate", left < 0 ? "expired" : `expires in ${duration(left)}`, left < 0 ? "bad" : left < EXPIRES_SOON_MS ? "warn" : null];
}

function shown(view, broker, risk, busy, act) {
  const held = view.partitions.filter((partition) => partition.replicas.some((replica) => replica.nodeId === broker.nodeId));
  // What a broker that is away told last is old.
  const used = !broker.reachable || broker.diskSizeBytes === null ? null : broker.diskSizeBytes - (broker.diskFreeBytes ?? 0);
  const drain = broker.drained
    ? h("button", { type: "button", id: "undrain", onclick: () => act("DELETE"), ...operating(busy) }, "Undrain")
    : h("button", { type: "button", id: "drain", onclick: () => confirmDrain(broker, act), ...operating(busy) }, "Drain…");
  return [
    h("div", { class: "tools" }, brokerState(broker), h("code", null, `${broker.host}:${broker.port}`), drain),
    facts(["Leads", `${count(broker.leaders)} of ${plural(broker.replicas, "replica")}`], ["Preferred for", count(broker.primaries)], ["Load", rate(broker.load?.work)], ["Records led", count(broker.records)],
      ["Replicated since start", bytes(broker.replicatedBytesTotal)],
      used !== null && ["Disk", [`${bytes(broker.diskFreeBytes)} free of ${bytes(broker.diskSizeBytes)}`, bar(used, broker.diskSizeBytes)], broker.diskFreeBytes * 10 < broker.diskSizeBytes ? "warn" : null],
      ...Object.entries(broker.roundTripsMs ?? {}).map(([peer, ms]) => [`Round trip to broker ${peer}`, ms === 0 ? "under 1 ms" : `${count(ms)} ms`]),
      certificate(broker), ["Version", broker.version || "–"], ["Id", h("code", null, broker.uuid || "–")]),
    // One that is away cannot be restarted, only started.
    risk && broker.reachable && restart(risk),
    h("h2", null, "Partitions"),
    table(`Partitions with a replica on broker ${broker.nodeId}`, [{ title: "Partition", n: true }, "Role", { title: "Priority", n: true }, { title: "Lag, entries", n: true }, { title: "Lag, bytes", n: true }, { title: "Load", n: true }, { title: "Records", n: true }],
      (held.length > ROWS_MAX ? sorted(held, "load").slice(0, ROWS_MAX) : held).map((partition) => {
        const replica = partition.replicas.find((one) => one.nodeId === broker.nodeId);
        return [partitionLink(partition.partitionId), h("span", { class: `role ${replica.role}` }, role(replica, view.brokers)), priority(replica, partition), count(replica.lagEntries), bytes(replica.lagBytes), rate(partition.load?.work), count(partition.records)];
      }), "None."),
    held.length > ROWS_MAX && h("p", { class: "hint" }, `The ${ROWS_MAX} hottest. `, h("a", { href: `#/partitions?search=broker+${broker.nodeId}` }, `Show all ${count(held.length)}`)),
  ];
}

function restart(risk) {
  const yes = (value, word) => (value ? h("span", { class: "state bad" }, word) : h("span", { class: "state same" }, "no"));
  const at = risk.partitions.filter((partition) => partition.losesAvailability || partition.losesDurability || partition.detail);
  return h("section", { "aria-labelledby": "risk" }, h("h2", { id: "risk" }, "Restart risk"),
    h("p", null, h("span", { class: `state ${risk.safe ? "good" : "bad"}` }, risk.safe ? "safe" : "not safe"), " ", risk.verdict),
    at.length > 0 && table("Partitions at risk", [{ title: "Partitions", class: "ids" }, "Would be unavailable", "Could lose records", "Why"],
      together(at, (partition) => `${partition.losesAvailability} ${partition.losesDurability} ${partition.detail}`).map(({ ids, first }) => [
        some(ids.map((id) => (id === 0 ? "the system group" : id)), NAMED_MAX), yes(first.losesAvailability, "yes"), yes(first.losesDurability, "yes"), first.detail ?? ""])));
}
