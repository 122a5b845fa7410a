// Who causes the load, and on which keys. Names and keys are users' text.

import { dated } from "./age.js";
import { h, partitionLink, table } from "./page.js";
import { keyCell } from "./records.js";
import { bytes, count, plural, rate } from "./words.js";

/** @typedef {import("./polling.js").Poll} Poll */

export const TRAFFIC = "/cluster/v2/traffic";
const ROWS_MAX = 10;

const numbers = (...titles) => titles.map((title) => ({ title, n: true }));
const hint = (...text) => h("p", { class: "hint" }, text);
const incomplete = ({ complete }) =>
  !complete && hint("Some gateway has not reported its requests, so callers and keys may be missing.");
const shortened = (rows, noun) =>
  rows.length > ROWS_MAX && hint(`The busiest ${count(ROWS_MAX)} of ${plural(rows.length, noun)}.`);

/** @param {Poll} polled */
const section = (id, title, polled, shown) =>
  h(
    "section",
    { id, "aria-labelledby": `${id}-title` },
    h("h2", { id: `${id}-title` }, title, " ", h("span", { class: "hint" }, "cluster, last 30 s")),
    dated(polled, polled.value && [shown(polled.value), incomplete(polled.value)]),
  );

/** @param {Poll} polled */
export function callers(polled) {
  const columns = [{ title: "Caller", class: "text" }, ...numbers("Requests/s", "Bytes/s", "Refusals/s")];
  const row = ({ name, requestsPerSecond, bytesPerSecond, refusalsPerSecond: refusals }) => [
    h("bdi", null, name),
    rate(requestsPerSecond),
    bytes(bytesPerSecond),
    refusals > 0 ? h("span", { class: "state warn" }, rate(refusals)) : "0",
  ];
  return section("callers", "Callers", polled, ({ callers, complete }) => [
    table(
      "Callers, busiest first",
      columns,
      callers.slice(0, ROWS_MAX).map(row),
      complete ? "No requests." : "Unknown.",
    ),
    shortened(callers, "caller"),
  ]);
}

/**
 * @param {Poll} polled
 * @param {number} [partitionId] only the keys of this partition
 */
export function busiestKeys(polled, partitionId) {
  const columns = [{ title: "Key", class: "text" }, ...numbers("Partition", "Requests/s", "Share")];
  const row = (key) => [
    [keyCell(key), key.truncated && "…"],
    partitionLink(key.partitionId),
    rate(key.requestsPerSecond),
    `${Math.round(100 * key.share)} %`,
  ];
  return section("keys", "Busiest keys", polled, ({ keys: all, complete }) => {
    const keys = all.filter((key) => partitionId === undefined || key.partitionId === partitionId);
    const none = complete ? "No key has a fifth of its partition's requests." : "Unknown.";
    return [table("Keys, busiest first", columns, keys.slice(0, ROWS_MAX).map(row), none), shortened(keys, "key")];
  });
}
