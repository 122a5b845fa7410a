// The cluster as the gateway streams it, and the rebalance that is running. Pages are told when either changes.

import { Source } from "./age.js";
import { stream } from "./api.js";
import { ownPrefixes } from "./caller.js";
import { Poll } from "./polling.js";

// Changes of leadership that the page remembers.
const CHANGES_MAX = 200;

/**
 * @typedef {object} LeaderChange
 * @property {Date} at when the old leader was seen to be gone
 * @property {Date | null} since null, unless that happened after this time, while the page was told nothing
 * @property {number} partitionId
 * @property {number | null} from
 * @property {number | null} to
 * @property {number} term
 * @property {{ms: number, isExact: boolean}} [outage] how long the partition was seen to have no leader
 */

const listeners = new Set();

function tell() {
  for (const listener of listeners) listener();
}

export const cluster = {
  view: null,
  /** The source of `view`. When it is old, so is the whole page. */
  connection: new Source(tell),
  /** @type {Poll | null} The running rebalance and the last one. */
  balance: null,
  /** @type {LeaderChange[]} Newest first. */
  changes: [],
};

let end = () => {};
// When the last event or comment arrived before this stream's first event, which may tell what is as old.
let since = null;

/** The rebalance that is known to run now, or null. */
export const running = () => (cluster.balance?.isCurrent ? cluster.balance.value.runningRebalance : null);

/** @returns {() => void} how to stop it */
export function subscribe(listener) {
  listeners.add(listener);
  return () => listeners.delete(listener);
}

export function start() {
  stop();
  [cluster.view, cluster.connection] = [null, new Source(tell)];
  end = stream("/cluster/v2/topology/events", cluster.connection, take, () => {
    since = cluster.connection.heardAt;
  });
  cluster.balance = ownPrefixes() ? null : new Poll("/cluster/v2/rebalance", tell);
}

export function stop() {
  end();
  cluster.connection.close();
  cluster.balance?.close();
}

/** For after an action. */
export function refresh() {
  tell();
  cluster.balance?.again();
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
  tell();
}

// A failover arrives as the loss of a leader and then an election. Together they are one change, with an outage.
function recordChange(from, { partitionId, leader, term }) {
  const at = cluster.connection.heardAt;
  const loss = cluster.changes.find((earlier) => earlier.partitionId === partitionId && earlier.to === null);
  const change = loss
    ? { ...loss, to: leader, term, outage: { ms: (since ?? at) - loss.at, isExact: !since && !loss.since } }
    : { since, at, partitionId, from, to: leader, term };
  cluster.changes = [change, ...cluster.changes.filter((earlier) => earlier !== loss)];
}

function merged(all, changed, key) {
  const by = new Map(changed.map((item) => [item[key], item]));
  return all.map((item) => by.get(item[key]) ?? item);
}
