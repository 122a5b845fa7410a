// The cluster as the gateway streams it, and what is being done to it; pages are told when either changes.

import { get, stream } from "./api.js";
import { ownPrefixes } from "./caller.js";

const LOOK_MS = 2_000;
// Changes of leadership that the page remembers.
const CHANGES_MAX = 200;

export const cluster = {
  view: null,
  // When the gateway was heard last, whether or not anything had changed, and whether it would tell that now.
  heardAt: null,
  live: false,
  // {running, last, paused}: the run under way, the last one, and whether ownership is paused (null: nobody can tell).
  operations: { running: null, last: null, paused: null },
  // Newest first: {since, at, partitionId, from, to, term}. `since` is null, unless the change took from then until
  // `at`, or happened in between while the page was told nothing.
  changes: [],
};

const listeners = new Set();
let end = () => {};
let looking = null;
// How many looks have begun, and which of them answered last: a slow answer must not replace a newer one.
let [looks, answered] = [0, 0];
// When the gateway had been heard before this stream, until the first that it tells, which may be as old.
let since = null;

// `listener(what)` hears "view", with the partitions that changed, "operations" and "live".
// Returns how to stop it.
export function subscribe(listener) {
  listeners.add(listener);
  return () => listeners.delete(listener);
}

const tell = (what, partitions) => listeners.forEach((listener) => listener(what, partitions));

export function start(state) {
  stop();
  end = stream("/cluster/v2/topology/events", take, (text, error) => {
    cluster.live = text === "live";
    if (cluster.live) since = cluster.heardAt;
    tell("live");
    state(text, error);
  }, () => (cluster.heardAt = new Date()));
  if (!ownPrefixes()) look();
}

export function stop() {
  end();
  clearTimeout(looking);
  looking = null;
}

function take(name, data) {
  const before = cluster.view?.partitions ?? [];
  if (name === "snapshot") cluster.view = data;
  else if (name === "changed") {
    cluster.view.health = data.health ?? cluster.view.health;
    cluster.view.brokers = merged(cluster.view.brokers, data.brokers, "nodeId");
    cluster.view.partitions = merged(cluster.view.partitions, data.partitions, "partitionId");
  } else return;
  for (const now of data.partitions) {
    const then = before[now.partitionId - 1];
    // Another term without a leader is an election that nobody has won yet.
    if (then && (then.leader !== now.leader || (then.term !== now.term && now.leader !== null))) {
      recordChange(then.leader, now);
    }
  }
  since = null;
  cluster.changes.length = Math.min(cluster.changes.length, CHANGES_MAX);
  tell("view", name === "snapshot" ? null : data.partitions.map((partition) => partition.partitionId));
}

// A failover arrives as the loss of a leader and then an election. The election replaces the loss, so that it is one change.
function recordChange(from, { partitionId, leader, term }) {
  const change = { since, at: cluster.heardAt, partitionId, from, to: leader, term };
  const loss = cluster.changes.find((earlier) => earlier.partitionId === partitionId && earlier.to === null);
  if (loss) {
    change.from = loss.from;
    change.since = loss.since ?? loss.at;
  }
  cluster.changes = [change, ...cluster.changes.filter((earlier) => earlier !== loss)];
}

function merged(all, changed, key) {
  const by = new Map(changed.map((item) => [item[key], item]));
  return all.map((item) => by.get(item[key]) ?? item);
}

// What the stream does not tell. Asked again soon after somebody acted, else every two seconds while the page is seen.
export async function look() {
  clearTimeout(looking);
  if (document.visibilityState === "visible") {
    const mine = ++looks;
    try {
      const [balance, ownership] = await Promise.all([get("/cluster/v2/rebalance"), get("/ESCManager/internal/ownership")]);
      if (mine < answered) return;
      answered = mine;
      cluster.operations = { running: balance.runningRebalance, last: balance.lastCompletedRebalance, paused: ownership.paused };
      tell("operations");
    } catch (error) {
      if (error.status === 401 || error.reason === "FORBIDDEN") return;
    }
  }
  clearTimeout(looking);
  looking = setTimeout(look, LOOK_MS);
}
