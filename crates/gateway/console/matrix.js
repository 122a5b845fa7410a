// Partitions × brokers, live. A row is built once and rebuilt only when its partition changed, so a thousand are no effort.

import { cluster } from "./cluster.js";
import { fill, h, partitionLink } from "./page.js";
import { brokerState } from "./overview.js";
import { count, marginTone, plural, role } from "./words.js";

const FILTERS = {
  all: ["all partitions", () => true],
  off: ["not on their preferred leader", (partition) => partition.leader !== null && !partition.balanced],
  lag: ["with a lagging follower", (partition) => partition.replicas.some((replica) => replica.lagEntries > 0)],
  weak: ["without a quorum margin", (partition) => partition.quorumMargin <= 0],
  none: ["without a leader", (partition) => partition.leader === null],
};

// What a cell looks like, and what that means.
const LEGEND = [
  ["cell leader", "leads", "the preferred leader leads"],
  ["cell leader off", "leads ▲", "leads, but is not the preferred leader"],
  ["cell wanted", "0", "the preferred leader, now a follower"],
  ["cell", "+12", "a follower and its lag in entries; ? if unknown"],
  ["cell", "candidate", "campaigns, because it hears no leader"],
];

export function show(content) {
  let filter = "all";
  const select = h("select", { id: "filter", onchange: (event) => {
    filter = event.target.value;
    render();
  } }, Object.entries(FILTERS).map(([key, [title]]) => h("option", { value: key }, title)));
  const shown = h("span", { class: "hint", id: "shown" });
  const head = h("thead");
  const body = h("tbody");
  const rows = new Map();
  content.replaceChildren(
    h("h1", { tabindex: "-1" }, "Partitions"),
    h("div", { class: "tools" }, h("label", { for: "filter" }, "Show"), select, shown),
    h("div", { class: "scroll", role: "region", "aria-label": "Partitions by broker", tabindex: "0" },
      h("table", { class: "matrix", id: "matrix" }, h("caption", { class: "unseen" }, "Leader and follower lag of each partition"), head, body)),
    h("p", { class: "legend" },
      LEGEND.map(([name, sample, meaning]) => h("span", null, h("span", { class: name }, sample), ` ${meaning}`)),
      h("span", null, "The small number is the priority.")));

  const render = () => {
    const { view } = cluster;
    if (view === null) return;
    fill(head, h("tr", null, h("th", { scope: "col", class: "n" }, "Partition"),
      view.brokers.map((broker) => h("th", { scope: "col", class: "broker" }, h("a", { href: `#/brokers/${broker.nodeId}`, "aria-label": `broker ${broker.nodeId}` }, h("span", { class: "long" }, "broker "), `${broker.nodeId}`), " ", brokerState(broker))),
      h("th", { scope: "col", class: "n" }, "Records"), h("th", { scope: "col", class: "n" }, "Term"), h("th", { scope: "col", class: "n" }, "Margin")));
    const wanted = view.partitions.filter(FILTERS[filter][1]);
    const lines = wanted.map((partition) => {
      const signature = JSON.stringify([partition, view.brokers.map((broker) => broker.nodeId), partition.replicas.map((replica) => role(replica, view.brokers))]);
      const known = rows.get(partition.partitionId);
      if (known?.signature === signature) return known.line;
      const line = row(partition, view.brokers);
      if (known) {
        // The same element: whoever stands on its link stays there.
        fill(known.line, [...line.children]);
        known.line.className = line.className;
        known.signature = signature;
        return known.line;
      }
      rows.set(partition.partitionId, { signature, line });
      return line;
    });
    const same = body.children.length === lines.length && lines.every((line, i) => body.children[i] === line);
    if (!same) body.replaceChildren(...lines);
    shown.textContent = wanted.length === view.partitions.length ? plural(wanted.length, "partition") : `${count(wanted.length)} of ${plural(view.partitions.length, "partition")}`;
  };
  render();
  return { title: "Partitions", update: (what) => what === "view" && render() };
}

function row(partition, brokers) {
  const by = new Map(partition.replicas.map((replica) => [replica.nodeId, replica]));
  return h("tr", { class: partition.leader === null ? "leaderless" : null },
    h("th", { scope: "row", class: "n" }, partitionLink(partition.partitionId)),
    brokers.map((broker) => cell(partition, by.get(broker.nodeId), brokers)),
    h("td", { class: "n" }, count(partition.records)), h("td", { class: "n" }, count(partition.term)),
    h("td", { class: `n ${marginTone(partition.quorumMargin, partition.replicas.length) ?? ""}` }, `${partition.quorumMargin}`));
}

function cell(partition, replica, brokers) {
  if (!replica) return h("td", { class: "cell empty" }, h("span", { class: "unseen" }, "no replica"));
  const priority = h("small", null, h("span", { class: "unseen" }, ", priority "), `${replica.priority}`);
  const primary = partition.primary === replica.nodeId;
  const wanted = primary && !partition.balanced;
  if (replica.role === "leader") {
    const off = !partition.balanced;
    return h("td", { class: off ? "cell leader off" : "cell leader" }, "leads", off && h("span", { title: "not the preferred leader" }, " ▲", h("span", { class: "unseen" }, " not the preferred leader")), priority);
  }
  if (replica.role === "inactive") {
    const word = role(replica, brokers);
    return h("td", { class: wanted ? `cell ${word} wanted` : `cell ${word}` }, primary && h("span", { class: "unseen" }, "preferred leader, "), word, priority);
  }
  const lag = replica.lagEntries === null ? "?" : replica.lagEntries === 0 ? "0" : `+${count(replica.lagEntries)}`;
  const classes = ["cell", wanted && "wanted", replica.lagEntries > 0 && "lags", replica.health !== "healthy" && "sick"].filter(Boolean).join(" ");
  return h("td", { class: classes }, h("span", { class: "unseen" }, primary ? "preferred leader, follower, lag " : "follower, lag "), replica.role === "candidate" ? "candidate" : lag, priority);
}
