// A chart of values over time. It stretches with its box, and its legend gives the values as text.

import { h, svg } from "./page.js";
import { clock } from "./words.js";

/**
 * @typedef {object} Series
 * @property {string} name
 * @property {number} tone picks its colour
 * @property {(number | null)[]} values one for each time of the frame; null if unknown
 * @property {boolean} [dashed]
 *
 * @typedef {object} Chart
 * @property {string} id
 * @property {string} title
 * @property {string} scope whose values these are
 * @property {(value: number | null) => string} format
 * @property {Series[]} series
 * @property {boolean} [stacked]
 * @property {boolean} [logarithmic] so that one peak does not flatten the rest
 * @property {number} [unit] the factor between units on the axis, if it is not 1,000
 * @property {{name: string, value: number}} [threshold]
 * @property {number} [total] the sum of events in the frame, so that a burst stays in the legend once it is over
 *
 * @typedef {object} Mark
 * @property {"failover" | "rebalance"} kind
 * @property {number} at
 * @property {string} text
 *
 * @typedef {object} Frame what all charts of a page share; times are milliseconds since 1970
 * @property {number} from
 * @property {number} to
 * @property {number[]} times
 * @property {number} gapMs samples further apart than this are not joined
 * @property {Mark[]} marks
 * @property {number | null} cursor the index of the sample that is pointed at
 * @property {(at: number | null) => void} point
 */

export const GLYPHS = { failover: "▼", rebalance: "◆" };
const WIDTH = 1000;
const HEIGHT = 100;
const TONES = 6;
const LEGEND_MAX = 12;

/**
 * The least round number above `value` whose half is whole.
 * @param {number} value
 * @param {number} unit
 */
function axisMax(value, unit) {
  let scale = 1;
  while (value >= scale * unit) scale *= unit;
  const steps = [2, 4, 6, 8, 10, 12, 16, 20, 30, 40, 60, 80, 100, 120, 160, 200, 300, 400, 600, 800, unit];
  return scale * (steps.find((step) => step * scale >= value) ?? unit);
}

/**
 * The values at the top, the middle and the bottom of the axis, and a value's height from 0 to 1.
 * @param {Chart} chart
 * @param {number[]} values
 * @returns {{ticks: number[], height: (value: number) => number}}
 */
function axisOf({ logarithmic, unit = 1000 }, values) {
  const highest = values.reduce((a, b) => Math.max(a, b), 0);
  if (!logarithmic) {
    const most = axisMax(highest, unit);
    return { ticks: [most, most / 2, 0], height: (value) => value / most };
  }
  const top = Math.max(1, Math.ceil(Math.log10(highest)));
  const decades = top > 2 && values.some((value) => value > 0 && value < 10 ** (top - 2)) ? 4 : 2;
  const ticks = [top, top - decades / 2, top - decades].map((power) => 10 ** power);
  return { ticks, height: (value) => Math.max(0, 1 + (Math.log10(value) - top) / decades) };
}

/**
 * The indices of known values, in stretches without a gap.
 * @param {(number | null)[]} values
 * @param {Frame} frame
 * @returns {number[][]}
 */
function stretches(values, { times, gapMs }) {
  const all = [];
  values.forEach((value, i) => {
    if (value === null) return;
    if (all.at(-1)?.at(-1) === i - 1 && times[i] - times[i - 1] <= gapMs) all.at(-1).push(i);
    else all.push([i]);
  });
  return all;
}

/**
 * The lower and upper edge of each series.
 * @param {Chart} chart
 * @param {number} length
 * @returns {{low: number[], high: number[]}[]}
 */
function bands({ series, stacked }, length) {
  let floor = Array(length).fill(0);
  return series.map(({ values }) => {
    const band = { low: floor, high: floor.map((below, i) => below + (values[i] ?? 0)) };
    if (stacked) floor = band.high;
    return band;
  });
}

/**
 * @param {Chart} chart
 * @param {Frame} frame
 * @returns {{drawn: SVGElement, ticks: number[]}}
 */
function plot(chart, frame) {
  const edges = bands(chart, frame.times.length);
  const { ticks, height } = axisOf(chart, [chart.threshold?.value ?? 0, ...edges.flatMap(({ high }) => high)]);
  const x = (i) => ((WIDTH * (frame.times[i] - frame.from)) / (frame.to - frame.from)).toFixed(1);
  const y = (value) => (HEIGHT * (1 - height(value))).toFixed(1);
  const along = (edge, indices) => indices.map((i) => `${x(i)} ${y(edge[i])}`).join("L");
  const paths = chart.series.map(({ values, tone, dashed }, at) => {
    const { low, high } = edges[at];
    const area = (indices) => `M${along(high, indices)}L${along(low, [...indices].reverse())}z`;
    // A single value shows as the round end of a line without length.
    const line = (indices) => `M${along(high, indices)}h0`;
    const d = stretches(values, frame).map(chart.stacked ? area : line);
    const kind = chart.stacked ? "area" : dashed ? "line dashed" : "line";
    return svg("path", { class: `${kind} series-${tone % TONES}`, d: d.join("") });
  });
  const rule = (name, value) => svg("path", { class: name, d: `M0 ${y(value)}H${WIDTH}` });
  const drawn = svg(
    "svg",
    { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none" },
    ...ticks.map((value) => rule("grid", value)),
    ...paths,
    ...(chart.threshold ? [rule("threshold", chart.threshold.value)] : []),
  );
  return { drawn, ticks };
}

/**
 * The marks and the cursor. They are outside the stretched part, so that glyphs keep their shape.
 * @param {Frame} frame
 * @returns {SVGElement[]}
 */
function overlay({ from, to, marks, times, cursor }) {
  const x = (at) => `${((100 * (at - from)) / (to - from)).toFixed(2)}%`;
  const upright = (at, attributes) => svg("line", { x1: x(at), x2: x(at), y1: 0, y2: "100%", ...attributes });
  const mark = ({ kind, at, text }) =>
    svg("g", { class: kind }, svg("title", {}, text), upright(at), svg("text", { x: x(at), y: -2 }, GLYPHS[kind]));
  return [...marks.map(mark), ...(cursor === null ? [] : [upright(times[cursor], { class: "cursor" })])];
}

/**
 * @param {Chart} chart
 * @param {Frame} frame
 * @returns {HTMLElement}
 */
function legend({ series, stacked, threshold, total, format }, { cursor, times }) {
  const entry = (swatch, name, value) =>
    h("li", null, h("span", { class: `sample ${swatch}` }), `${name}: `, h("strong", null, format(value)));
  const shown = series.slice(0, LEGEND_MAX).map(({ name, tone, values, dashed }) => {
    const kind = stacked ? "area" : dashed ? "dashed" : "";
    return entry(`${kind} series-${tone % TONES}`, name, values[cursor ?? times.length - 1] ?? null);
  });
  return h(
    "ul",
    { class: "values" },
    shown,
    series.length > LEGEND_MAX && h("li", null, `and ${series.length - LEGEND_MAX} more`),
    threshold && entry("dashed threshold", threshold.name, threshold.value),
    total !== undefined && h("li", { class: "total" }, "total: ", h("strong", null, format(total))),
  );
}

/**
 * @param {Chart} chart
 * @param {Frame} frame
 * @returns {HTMLElement}
 */
export function drawChart(chart, frame) {
  const { drawn, ticks } = plot(chart, frame);
  const { from, to, point } = frame;
  const peak = ({ name, values }) =>
    values.every((value) => value === null) ? `${name} unknown` : `${name} up to ${chart.format(Math.max(...values))}`;
  const label = `${chart.title}: ${chart.series.slice(0, LEGEND_MAX).map(peak).join(", ")}`;
  const canvas = svg("svg", { class: "plot", role: "img", "aria-label": label }, drawn, ...overlay(frame));
  canvas.onpointermove = ({ currentTarget, clientX }) => {
    const { left, width } = currentTarget.getBoundingClientRect();
    point(from + ((to - from) * (clientX - left)) / width);
  };
  canvas.onpointerleave = () => point(null);
  const axis = (name, texts) =>
    h(
      "div",
      { class: name, "aria-hidden": "true" },
      texts.map((text) => h("span", null, text)),
    );
  return h(
    "figure",
    { class: "chart", id: chart.id },
    h("figcaption", null, h("strong", null, chart.title), " ", h("span", null, chart.scope)),
    axis("y-axis", ticks.map(chart.format)),
    canvas,
    axis(
      "x-axis",
      [from, (from + to) / 2, to].map((at) => clock(at).slice(-8)),
    ),
    legend(chart, frame),
  );
}
