// The charts of the last hour, with failovers and rebalances marked. The gateway keeps the samples.

import { dated } from "./age.js";
import { get } from "./api.js";
import { drawChart, GLYPHS } from "./chart.js";
import { fill, h } from "./page.js";
import { Poll } from "./polling.js";
import { bytes, clock, count, millis, plural, rate } from "./words.js";

/**
 * @typedef {import("./chart.js").Chart} Chart
 * @typedef {import("./chart.js").Mark} Mark
 *
 * @typedef {object} Sample
 * @property {string} at
 * @property {number | null} writesPerSecond
 * @property {number | null} readsPerSecond
 * @property {number | null} writeP99Ms
 * @property {number | null} readP99Ms
 * @property {number} failedRequests
 * @property {number | null} appendBytesPerSecond
 * @property {{nodeId: number, leaders: number, work: number, nonReplicatedRecords: number | null}[]} brokers
 *
 * @typedef {object} Activity
 * @property {string} now
 * @property {number} intervalMs
 * @property {number} lowLoadBytesPerSecond
 * @property {Sample[]} samples
 * @property {{at: string, nodeId: number, partitions: number}[]} failovers
 *
 * @typedef {object} RunSummary
 * @property {number} rebalanceId
 * @property {string} startedAt
 * @property {string | null} result
 * @property {Record<string, number>} results
 */

export const ACTIVITY = "/cluster/v2/activity";
const HOUR_MS = 3_600_000;
const SPANS = [
  [300_000, "5 min"],
  [900_000, "15 min"],
  [HOUR_MS, "1 hour"],
];
// A failover is reported only once its election is over, so this much is asked for again.
const OVERLAP_MS = 120_000;
const MARKS_LISTED_MAX = 6;

/**
 * Returns a function that gets the last hour. After its first call it asks only for what is new.
 * @returns {() => Promise<Activity>}
 */
function incrementally() {
  /** @type {Activity | null} */
  let known = null;
  let askedAt = 0;
  return async () => {
    const began = Date.now();
    const spanMs = Math.min(HOUR_MS, Math.abs(began - askedAt) + OVERLAP_MS);
    const fresh = await get(`${ACTIVITY}?seconds=${Math.ceil(spanMs / 1000) + 1}`);
    const age = ({ at }) => Date.parse(fresh.now) - Date.parse(at);
    const joined = (name) => [
      ...(known?.[name] ?? []).filter((item) => age(item) > spanMs && age(item) <= HOUR_MS),
      ...fresh[name].filter((item) => age(item) <= spanMs),
    ];
    [known, askedAt] = [{ ...fresh, samples: joined("samples"), failovers: joined("failovers") }, began];
    return known;
  };
}

/**
 * @param {Sample[]} samples
 * @param {number} lowLoad in bytes per second
 * @returns {Chart[]}
 */
function chartsOf(samples, lowLoad) {
  const series = (name, field, tone = 0) => ({ name, tone, dashed: tone > 0, values: samples.map((s) => s[field]) });
  const byNode = samples.map((sample) => new Map(sample.brokers.map((broker) => [broker.nodeId, broker])));
  const nodes = [...new Set(byNode.flatMap((brokers) => [...brokers.keys()]))].sort((a, b) => a - b);
  const perBroker = (field) =>
    nodes.map((node) => ({
      name: `broker ${node}`,
      tone: node,
      values: byNode.map((brokers) => brokers.get(node)?.[field] ?? null),
    }));
  const smoothed = "cluster, 30 s mean";
  return [
    {
      id: "chart-rates",
      title: "Requests per second",
      scope: smoothed,
      format: rate,
      series: [series("writes", "writesPerSecond"), series("reads", "readsPerSecond", 1)],
    },
    {
      id: "chart-failures",
      title: "Failed requests",
      scope: "attempts at this gateway",
      format: count,
      series: [series("in 5 s", "failedRequests")],
      total: samples.reduce((sum, sample) => sum + sample.failedRequests, 0),
    },
    {
      id: "chart-latency",
      title: "p99 latency",
      scope: "this gateway, log scale",
      logarithmic: true,
      format: millis,
      series: [series("writes", "writeP99Ms"), series("reads", "readP99Ms", 1)],
    },
    {
      id: "chart-appends",
      title: "Append data rate",
      scope: "cluster",
      format: (value) => (value === null ? "–" : `${bytes(value)}/s`),
      unit: 1024,
      series: [series("sent", "appendBytesPerSecond")],
      threshold: { name: "low load", value: lowLoad },
    },
    {
      id: "chart-leaders",
      title: "Leaders per broker",
      scope: "cluster",
      format: count,
      stacked: true,
      series: perBroker("leaders"),
    },
    {
      id: "chart-load",
      title: "Load per broker",
      scope: smoothed,
      format: rate,
      stacked: true,
      series: perBroker("work"),
    },
    {
      id: "chart-lag",
      title: "Non-replicated records",
      scope: "lag of each broker",
      format: count,
      series: perBroker("nonReplicatedRecords"),
    },
  ];
}

/**
 * Oldest first. A run that moved nothing changed nothing in the charts, and is left out.
 * @param {Activity} activity
 * @param {RunSummary[]} runs
 * @returns {(Mark & {href: string})[]}
 */
function marksOf({ failovers }, runs) {
  const failover = ({ at, nodeId, partitions }) => ({
    kind: "failover",
    at: Date.parse(at),
    text: `Failover of ${plural(partitions, "partition")} from broker ${nodeId}`,
    href: `#/brokers/${nodeId}`,
  });
  const rebalance = ({ startedAt, rebalanceId, result, results }) => ({
    kind: "rebalance",
    at: Date.parse(startedAt),
    text: `Rebalance ${rebalanceId} ${result ? `moved ${plural(results.TRANSFERRED, "partition")}` : "is running"}`,
    href: `#/runs/${rebalanceId}`,
  });
  const moving = runs.filter((run) => !run.result || run.results.TRANSFERRED > 0);
  return [...failovers.map(failover), ...moving.map(rebalance)].sort((a, b) => a.at - b.at);
}

/**
 * @param {(Mark & {href: string})[]} marks
 * @param {boolean} isComplete
 */
function listed(marks, isComplete) {
  const entry = ({ kind, at, text, href }) =>
    h(
      "li",
      null,
      h("span", { class: kind, "aria-hidden": "true" }, GLYPHS[kind]),
      ` ${clock(at)} `,
      h("a", { href }, text),
    );
  return h(
    "ul",
    { class: "values", id: "marks", "aria-label": "Failovers and rebalances" },
    marks.length === 0 && isComplete && h("li", null, "No failover or rebalance in this time."),
    marks.length > MARKS_LISTED_MAX && h("li", null, `${plural(marks.length - MARKS_LISTED_MAX, "earlier one")}, then`),
    marks.slice(-MARKS_LISTED_MAX).map(entry),
  );
}

/**
 * The index of the time that is closest to `at`.
 * @param {number[]} times
 * @param {number} at
 */
const closest = (times, at) =>
  times.reduce((best, time, i) => (Math.abs(time - at) < Math.abs(times[best] - at) ? i : best), 0);

/**
 * Draws the charts into `section`, and keeps them up to date until the returned function is called.
 * @param {HTMLElement} section
 * @returns {() => void}
 */
export function showActivity(section) {
  /** @type {number | null} Until one is chosen, the shortest that shows every sample. */
  let chosenSpan = null;
  /** @type {number | null} */
  let pointedAt = null;
  const point = (at) => {
    pointedAt = at;
    draw();
  };
  const spanButton = (span, [ms, text]) => {
    const onclick = () => {
      chosenSpan = ms;
      draw();
    };
    return h("button", { type: "button", id: `span-${ms / 60_000}`, "aria-pressed": `${ms === span}`, onclick }, text);
  };
  // The pointer's equivalent for keyboards and phones. Its right end follows the newest sample.
  const slider = (times, cursor) => {
    const last = times.length - 1;
    const oninput = ({ target }) => point(target.valueAsNumber < last ? times[target.valueAsNumber] : null);
    const text = clock(times[cursor ?? last]);
    return [
      h("label", { for: "moment" }, `Values at ${text}`),
      h("input", { id: "moment", type: "range", min: 0, max: last, "aria-valuetext": text, oninput }),
    ];
  };
  const heading = h("h2", { id: "activity" }, "Activity");
  const draw = () => {
    const activity = polled.value;
    if (!activity) return fill(section, heading.cloneNode(true), dated(polled));
    const to = Date.parse(activity.now);
    const history = to - Date.parse(activity.samples[0]?.at ?? activity.now);
    const span = chosenSpan ?? SPANS.find(([ms]) => ms >= history)?.[0] ?? HOUR_MS;
    const from = to - span;
    const samples = activity.samples.filter(({ at }) => Date.parse(at) >= from);
    const times = samples.map(({ at }) => Date.parse(at));
    const marks = marksOf(activity, runs.value?.rebalances ?? []).filter(({ at }) => at >= from && at <= to);
    const cursor = pointedAt === null || times.length === 0 ? null : closest(times, pointedAt);
    const frame = { from, to, times, marks, cursor, point, gapMs: 3 * activity.intervalMs };
    const charts = chartsOf(samples, activity.lowLoadBytesPerSecond).map((chart) => drawChart(chart, frame));
    const spans = SPANS.map((one) => spanButton(span, one));
    fill(
      section,
      h(
        "div",
        { class: "section-head" },
        heading.cloneNode(true),
        h(
          "div",
          { class: "tools" },
          h("span", { class: "moment" }, slider(times, cursor)),
          h("span", { class: "segments", role: "group", "aria-label": "Time span" }, spans),
        ),
      ),
      dated(polled, h("div", { class: "charts" }, charts), dated(runs, listed(marks, runs.isCurrent))),
    );
    section.querySelector("#moment").value = cursor ?? times.length - 1;
  };
  const polled = new Poll(incrementally(), draw);
  const runs = new Poll("/cluster/v2/rebalance/history", draw);
  draw();
  return () => {
    polled.close();
    runs.close();
  };
}
