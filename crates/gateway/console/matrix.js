// Partitions × brokers, live, a page at a time.

import { cluster } from "./cluster.js";
import { bar, brokerState, fill, h, partitionLink, remember } from "./page.js";
import { FILTERS, ORDERS, SEARCH_HELP, parseSearch, sorted } from "./partition_list.js";
import { byPriority, bytes, count, ifLed, marginTone, plural, rate, role } from "./words.js";

const PAGE_SIZE = 25;
// Rows change places no more often than this, and never under the pointer or the focus.
const RESORT_MS = 3_000;

// What a cell looks like, and what that means.
const LEGEND = [
  ["cell leader", "leads", "leads, and the partition is balanced"],
  ["cell leader off", "leads ▲", "leads, but a rebalance would move it"],
  ["cell wanted", "0", "the preferred leader, now a follower"],
  ["cell", "+12", "a replica and its lag in entries; ? if unknown"],
  ["cell", "candidate", "campaigns, because it hears no leader"],
];

export function show(content, query) {
  const given = new URLSearchParams(query);
  let page = Math.max(1, Number.parseInt(given.get("page"), 10) || 1);
  // The place of each partition, and when it was given.
  let [places, sortedAt] = [new Map(), 0];
  const go = (number) => {
    [page, sortedAt] = [number, 0];
    render();
    remember({ search: search.value, show: filter.selectedIndex > 0 && filter.value, sort: order.selectedIndex > 0 && order.value, page: page > 1 && page });
  };
  const select = (id, options, chosen) => h("select", { id, onchange: () => go(1) },
    Object.entries(options).map(([value, [title]]) => h("option", { value, selected: value === chosen }, title)));
  const search = h("input", { id: "search", type: "search", value: given.get("search"), placeholder: "7, 20-30, leader 2", autocomplete: "off", oninput: () => go(1) });
  const filter = select("filter", FILTERS, given.get("show"));
  const order = select("sort", ORDERS, given.get("sort"));
  const [shown, head, body, pager] = [h("span", { class: "hint", id: "shown" }), h("thead"), h("tbody"), h("div")];
  content.replaceChildren(
    h("h1", { tabindex: "-1" }, "Partitions"),
    h("div", { class: "tools" }, h("label", null, "Search ", search), h("label", null, "Show ", filter), h("label", null, "Sort ", order), shown),
    h("div", { class: "scroll", role: "region", "aria-label": "Partitions by broker", tabindex: "0" },
      h("table", { class: "matrix", id: "matrix" }, h("caption", { class: "unseen" }, "Load, leader and follower lag of each partition"), head, body)),
    pager,
    h("p", { class: "legend" },
      LEGEND.map(([name, sample, meaning]) => h("span", null, h("span", { class: name }, sample), ` ${meaning}`)),
      h("span", null, "The small number is the priority."),
      h("span", null, "In the load, a read per second counts 1, a write 2, and every 4 KiB another 1.")));

  const render = () => {
    const { view } = cluster;
    if (view === null) return;
    const isDue = Date.now() - sortedAt >= RESORT_MS && !body.matches(":hover, :focus-within");
    if (isDue || sortedAt === 0 || places.size !== view.partitions.length) {
      [places, sortedAt] = [new Map(sorted(view.partitions, order.value).map(({ partitionId }, place) => [partitionId, place])), Date.now()];
    }
    const matches = parseSearch(search.value);
    const wanted = view.partitions.filter((partition) => matches?.(partition) && FILTERS[filter.value][1](partition))
      .sort((a, b) => places.get(a.partitionId) - places.get(b.partitionId));
    const pages = Math.max(1, Math.ceil(wanted.length / PAGE_SIZE));
    const at = Math.min(page, pages);
    const hottest = view.partitions.reduce((most, partition) => Math.max(most, partition.load?.work ?? 0), 0);
    const numbers = (...titles) => titles.map((title) => h("th", { scope: "col", class: "n" }, title));
    fill(head, h("tr", null, numbers("Partition", "Load"),
      view.brokers.map((broker) => h("th", { scope: "col", class: "broker" }, h("a", { href: `#/brokers/${broker.nodeId}`, "aria-label": `broker ${broker.nodeId}` }, h("span", { class: "long" }, "broker "), `${broker.nodeId}`), " ", brokerState(broker))),
      numbers("Writes/s", "Reads/s", "Size", "Records", "Term", "Margin")));
    fill(body, wanted.slice((at - 1) * PAGE_SIZE, at * PAGE_SIZE).map((partition) => row(partition, view.brokers, hottest)));
    const turn = (id, text, to) => h("button", { type: "button", id, disabled: to < 1 || to > pages, onclick: () => [go(to), scrollTo(0, 0)] }, text);
    fill(pager, pages > 1 && h("div", { class: "pager" }, turn("previous", "Previous", at - 1), h("span", { class: "hint", role: "status" }, `Page ${count(at)} of ${count(pages)}`), turn("next", "Next", at + 1)));
    const all = plural(view.partitions.length, "partition");
    fill(shown, !matches ? SEARCH_HELP : wanted.length === view.partitions.length ? all : `${count(wanted.length)} of ${all}`);
  };
  render();
  return { title: "Partitions", update: render };
}

function row(partition, brokers, hottest) {
  const by = new Map(partition.replicas.map((replica) => [replica.nodeId, replica]));
  const { load } = partition;
  return h("tr", { class: partition.leader === null ? "leaderless" : null, "data-key": partition.partitionId },
    h("th", { scope: "row", class: "n" }, partitionLink(partition.partitionId)),
    h("td", { class: "n" }, h("span", { class: "gauge" }, rate(load?.work), bar(load?.work ?? 0, hottest))),
    brokers.map((broker) => cell(partition, by.get(broker.nodeId), brokers)),
    [rate(load?.writesPerSecond), rate(load?.readsPerSecond), bytes(ifLed(partition, partition.sizeBytes)), count(ifLed(partition, partition.records)), count(partition.term)].map((text) => h("td", { class: "n" }, text)),
    h("td", { class: `n ${marginTone(partition.quorumMargin, partition.replicas.length) ?? ""}` }, `${partition.quorumMargin}`));
}

function cell(partition, replica, brokers) {
  if (!replica) return h("td", { class: "cell empty" }, h("span", { class: "unseen" }, "no replica"));
  const priority = h("small", null, h("span", { class: "unseen" }, ", priority "), `${replica.priority}`);
  const primary = partition.primary === replica.nodeId;
  const wanted = primary && !partition.balanced && byPriority(cluster.view);
  const lag = replica.lagEntries === null ? "?" : replica.lagEntries === 0 ? "0" : `+${count(replica.lagEntries)}`;
  if (replica.role === "leader") {
    const off = !partition.balanced;
    return h("td", { class: off ? "cell leader off" : "cell leader" }, "leads", off && h("span", { title: "a rebalance would move it" }, " ▲", h("span", { class: "unseen" }, " a rebalance would move it")), priority);
  }
  if (replica.role === "inactive") {
    const word = role(replica, brokers);
    return h("td", { class: wanted ? `cell ${word} wanted` : `cell ${word}` }, primary && h("span", { class: "unseen" }, "preferred leader, "), word,
      replica.lagEntries !== 0 && [h("span", { class: "unseen" }, ", lag"), ` ${lag}`], priority);
  }
  const classes = ["cell", wanted && "wanted", replica.lagEntries > 0 && "lags", replica.health !== "healthy" && "sick"].filter(Boolean).join(" ");
  return h("td", { class: classes }, h("span", { class: "unseen" }, primary ? "preferred leader, follower, lag " : "follower, lag "), replica.role === "candidate" ? "candidate" : lag, priority);
}
