// One partition: its replicas, how far their logs are, and who led it.

import { dated } from "./age.js";
import { operating } from "./caller.js";
import { cluster } from "./cluster.js";
import { brokerLink, brokerState, facts, fill, h, svg, table } from "./page.js";
import { OFTEN_MS, Poll } from "./polling.js";
import { openTransfer } from "./rebalance.js";
import { TRAFFIC, busiestKeys } from "./traffic.js";
import { byPriority, bytes, clock, count, duration, ifLed, marginTone, priority, rate, role } from "./words.js";

const TONES = 6;

export function show(content, id) {
  const render = () => {
    const detail = polled.value;
    // The stream is ahead of what was asked for last.
    const partition = detail && { ...detail, ...cluster.view?.partitions[id - 1], replicas: detail.replicas };
    fill(content, h("p", { class: "crumb" }, h("a", { href: "#/partitions" }, "Partitions")), h("h1", { tabindex: "-1" }, `Partition ${id}`),
      dated(polled, partition && shown(partition, detail.leaderships, traffic)));
  };
  const [polled, traffic] = [new Poll(`/cluster/v2/partitions/${id}`, render, OFTEN_MS), new Poll(TRAFFIC, render)];
  render();
  return { title: `Partition ${id}`, update: render, close: () => [polled.close(), traffic.close()] };
}

function sentence(partition) {
  if (partition.leader === null) return ["bad", "No leader: reads and writes wait."];
  if (!partition.balanced && !byPriority(cluster.view)) return ["note", `Broker ${partition.leader} leads, but the policy ${cluster.view.health.policy} would move the partition.`];
  if (partition.primary === null && byPriority(cluster.view)) return ["note", `Broker ${partition.leader} leads. There is no single preferred leader.`];
  if (!partition.balanced) return ["note", `Broker ${partition.leader} leads, but the preferred leader is broker ${partition.primary}.`];
  if (partition.quorumMargin === 0 && partition.replicas.length > 2) return ["warn", `Broker ${partition.leader} leads. The partition is balanced, but one more failure stops it.`];
  return ["good", `Broker ${partition.leader} leads. The partition is balanced.`];
}

function shown(partition, leaderships, traffic) {
  const [tone, words] = sentence(partition);
  const replicas = [...partition.replicas].sort((a, b) => b.priority - a.priority);
  const brokers = cluster.view?.brokers ?? [];
  // Says why the first of them may not be the primary: its broker is drained, or damaged.
  const state = (node) => brokers.filter((broker) => broker.nodeId === node).map(brokerState);
  const { partitionId: id, load } = partition;
  const transfer = ({ nodeId, learner }) => nodeId !== partition.leader && !learner && h("button", {
    type: "button", id: `transfer-${nodeId}`, "aria-label": `Transfer here: broker ${nodeId}`, onclick: () => openTransfer(id, nodeId),
    ...operating(partition.leader === null || !brokers.some((broker) => broker.nodeId === nodeId && broker.reachable)),
  }, "Transfer here…");
  return [
    h("section", { class: `verdict ${tone}`, "aria-label": "Verdict" }, h("p", { class: "headline" }, words)),
    facts(["Writes/s", rate(load?.writesPerSecond)], ["Reads/s", rate(load?.readsPerSecond)], ["Size", bytes(ifLed(partition, partition.sizeBytes))],
      ["Records", partition.leader === null ? "unknown" : h("a", { href: `#/records?partition=${id}`, "aria-label": `Browse ${count(partition.records)} records` }, count(partition.records))], ["Term", count(partition.term)], ["Quorum margin", partition.quorumMargin < 0 ? "lost" : `${partition.quorumMargin}`, marginTone(partition.quorumMargin, replicas.length)], ["Replicas", `${replicas.length}`]),
    h("h2", null, "Replicas"),
    table("Replicas", ["Broker", "Role", { title: "Priority", n: true }, "Health", { title: "Lag, entries", n: true }, { title: "Lag, bytes", n: true }, { title: "Last log index", n: true }, { title: "Committed", n: true }, { title: "Applied", n: true }, { title: "Leadership", class: "buttons" }],
      replicas.map((replica) => [[brokerLink(replica.nodeId), " ", state(replica.nodeId)], h("span", { class: `role ${replica.role}` }, role(replica, brokers)), priority(replica, partition), h("span", { class: `state ${replica.health === "healthy" ? "good" : "bad"}` }, replica.health), count(replica.lagEntries), bytes(replica.lagBytes), count(replica.lastLogIndex), count(replica.commitIndex), count(replica.appliedIndex), transfer(replica)])),
    busiestKeys(traffic, id),
    h("h2", null, "Leader history"),
    h("p", { class: "hint" }, "The last 50 leaders that this gateway has seen since it started."),
    timeline(leaderships),
    table("Leader history", ["Since", "Duration", "Leader", { title: "Term", n: true }], leaderships.map((leadership, i) => [clock(leadership.at), duration(new Date(i === 0 ? Date.now() : leaderships[i - 1].at) - new Date(leadership.at)), leadership.leader === null ? h("span", { class: "state bad" }, "none") : brokerLink(leadership.leader), count(leadership.term)]), "None yet."),
  ];
}

// The last leaderships by time, oldest at the left; the table says the same.
function timeline(leaderships) {
  if (leaderships.length < 2) return null;
  const oldest = [...leaderships].reverse();
  const begin = new Date(oldest[0].at).getTime();
  const span = Math.max(1, Date.now() - begin);
  const drawn = svg("svg", { class: "timeline", viewBox: "0 0 1000 26", preserveAspectRatio: "none", "aria-hidden": "true" });
  oldest.forEach((leadership, i) => {
    const from = (1000 * (new Date(leadership.at).getTime() - begin)) / span;
    const to = i + 1 < oldest.length ? (1000 * (new Date(oldest[i + 1].at).getTime() - begin)) / span : 1000;
    drawn.append(svg("rect", { x: from.toFixed(1), width: Math.max(1, to - from).toFixed(1), height: 26, class: leadership.leader === null ? "nobody" : `tone-${leadership.leader % TONES}` }));
  });
  const nodes = [...new Set(oldest.map((leadership) => leadership.leader))].sort();
  return h("figure", { class: "leaderships" }, drawn, h("figcaption", null, `${clock(oldest[0].at)} to now: `, nodes.map((node) => h("span", { class: "key" }, h("span", { class: `swatch ${node === null ? "nobody" : `tone-${node % TONES}`}` }), node === null ? "no leader" : `broker ${node}`))));
}
