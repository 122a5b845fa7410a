// What to expect of a rebalance: whether now is a good time, and how long writes will pause.

import { ACTIVITY } from "./activity.js";
import { get } from "./api.js";
import { bytes, lags, plural, some } from "./words.js";

/**
 * @typedef {{mean: number, threshold: number}} AppendRate in bytes per second
 * @typedef {{rebalanceId: number, partitions: {result: string | null, gapMs: number | null}[]}} Run
 * @typedef {{rebalanceId: number, transfers: number, median: number, worst: number}} Pauses in milliseconds
 * @typedef {{tone: "good" | "warn", headline: string, reason: string}} Timing
 */

const RATE_OVER_SECONDS = 15;

/**
 * The recent append rate, or null if it is unknown.
 * @returns {Promise<AppendRate | null>}
 */
export async function recentAppendRate() {
  const activity = await get(`${ACTIVITY}?seconds=${RATE_OVER_SECONDS}`).catch(() => null);
  const rates = (activity?.samples ?? []).map((sample) => sample.appendBytesPerSecond).filter((rate) => rate !== null);
  if (rates.length === 0) return null;
  return { mean: rates.reduce((a, b) => a + b) / rates.length, threshold: activity.lowLoadBytesPerSecond };
}

/**
 * What speaks against a rebalance. These are the conditions of the recording rule
 * cluster:evenkeel_rebalance_safe:bool.
 * @param {{brokers: any[], partitions: any[], health: any}} view
 * @param {object | null} running the rebalance that is running
 * @returns {string[]}
 */
function obstacles({ brokers, partitions, health }, running) {
  const down = brokers.filter((broker) => !broker.reachable).map((broker) => broker.nodeId);
  const leaderless = partitions.filter((partition) => partition.leader === null).length;
  const behind = partitions.flatMap((partition) => partition.replicas.filter(lags).map((replica) => replica.nodeId));
  const lagging = [...new Set(behind)].filter((node) => !down.includes(node)).sort((a, b) => a - b);
  const named = (nodes, one, many) =>
    nodes.length > 0 && (nodes.length === 1 ? `Broker ${nodes[0]} ${one}.` : `Brokers ${some(nodes)} ${many}.`);
  const found = [
    running && "A rebalance is running.",
    health.paused && "Rebalancing is paused.",
    named(down, "is down", "are down"),
    leaderless > 0 && `${plural(leaderless, "partition has", "partitions have")} no leader.`,
    // Only the gateway knows how much lag its runs allow.
    !health.healthy && named(lagging, "is still catching up", "are still catching up"),
  ].filter(Boolean);
  return found.length > 0 || health.healthy ? found : [`The cluster is ${health.state}: ${health.problems[0].what}.`];
}

/**
 * @param {{brokers: any[], partitions: any[], health: any}} view
 * @param {object | null} running the rebalance that is running
 * @param {AppendRate | null} rate
 * @returns {Timing}
 */
export function timing(view, running, rate) {
  const against = obstacles(view, running);
  if (against.length > 0) return { tone: "warn", headline: "Not a good time.", reason: against.join(" ") };
  const isBusy = rate !== null && rate.mean >= rate.threshold;
  const load = isBusy ? ` Leaders replicate ${bytes(Math.round(rate.mean))}/s, so some writes will wait briefly.` : "";
  return { tone: "good", headline: "Now is a good time.", reason: `No follower is far behind.${load}` };
}

/**
 * The pauses of a run's transfers, or null if it moved nothing.
 * @param {Run | null} run
 * @returns {Pauses | null}
 */
function pausesOf(run) {
  const moved = (run?.partitions ?? []).filter(({ result, gapMs }) => result === "TRANSFERRED" && gapMs !== null);
  const gaps = moved.map(({ gapMs }) => gapMs).sort((a, b) => a - b);
  if (gaps.length === 0) return null;
  const median = gaps[Math.floor(gaps.length / 2)];
  return { rebalanceId: run.rebalanceId, transfers: gaps.length, median, worst: gaps.at(-1) };
}

/**
 * The pauses of the latest run that moved something, or null if none is known.
 * @param {Run | null} last the latest run
 * @returns {Promise<Pauses | null>}
 */
export async function lastPauses(last) {
  const known = pausesOf(last);
  if (known || !last) return known;
  const { rebalances } = await get("/cluster/v2/rebalance/history");
  const moved = rebalances.find((run) => run.rebalanceId !== last.rebalanceId && run.results.TRANSFERRED > 0);
  return moved ? pausesOf(await get(`/cluster/v2/rebalance/${moved.rebalanceId}`)) : null;
}
