// One change of the cluster: its progress, why it is stalled, and its splits and moves.

import { ask } from "./api.js";
import { operating } from "./caller.js";
import { announce, facts, fill, h, partitionLink, table, trouble } from "./page.js";
import { loading, poll } from "./polling.js";
import { bytes, clock, count, duration, plural } from "./words.js";

export const CHANGES = "/cluster/v2/changes";
const POLL_MS = 1_000;
const MOVES_SHOWN_MAX = 200;
const STATUS_TONES = { RUNNING: "note", CANCELLING: "warn", COMPLETED: "good", CANCELLED: "warn" };
// In the order in which moves and splits are listed.
const MOVE_TONES = {
  SWITCHING: "note",
  COPYING: "note",
  SWEEPING: "note",
  PENDING: "same",
  CANCELLED: "warn",
  DONE: "good",
};

export const isPending = (change) => change.status === "RUNNING" || change.status === "CANCELLING";
export const changeLink = (change, text) => h("a", { href: `#/changes/${change.id}` }, text);
export const took = (change) =>
  change.endedAt ? duration(new Date(change.endedAt) - new Date(change.startedAt)) : "–";
export const warnings = (texts) =>
  texts.length > 0 &&
  h(
    "div",
    { class: "verdict warn", "data-key": "warnings" },
    texts.map((text) => h("p", null, h("strong", null, "Warning: "), text)),
  );

const isStalled = (change) => change.status === "RUNNING" && Boolean(change.stalled);
const tone = (change) => (isStalled(change) ? "warn" : (STATUS_TONES[change.status] ?? "note"));
const statusWord = (change) => (isStalled(change) ? "stalled" : change.status.toLowerCase());

export const status = (change) => h("span", { class: `state ${tone(change)}` }, statusWord(change));

// Returns a function that draws a change's progress with its cancel button. `polled` shows the change.
export function progressOf(polled, draw) {
  let refusal = null;
  let busy = false;
  const cancel = async (id) => {
    [refusal, busy] = [null, true];
    draw();
    try {
      await ask("DELETE", `${CHANGES}/${id}`);
      announce(`Cancelling change ${id}. Finished moves stay.`);
      await polled.again();
    } catch (error) {
      refusal = error;
    }
    busy = false;
    draw();
  };
  return (change, ...links) => {
    const [value, max] = change.bytes > 0 ? [change.bytesDone, change.bytes] : [change.copiesDone, change.copies];
    const copied = `${count(change.copiesDone)} of ${plural(change.copies, "copy", "copies")} done`;
    const splits = change.splits ?? [];
    const splitsDone = splits.filter((split) => split.state === "DONE").length;
    const figures = [
      splits.length > 0 && `${count(splitsDone)} of ${plural(splits.length, "split")} done`,
      (change.copies > 0 || !change.request?.partitions) && copied,
      `${bytes(change.bytesDone)} of about ${bytes(change.bytes)}.`,
    ];
    const access = operating(busy || change.status !== "RUNNING");
    const button = {
      type: "button",
      class: "danger",
      id: "cancel-change",
      ...access,
      onclick: () => cancel(change.id),
    };
    return h(
      "div",
      { class: `verdict ${tone(change)}`, id: "change", "data-key": "change" },
      h("p", { class: "headline" }, `Change ${change.id} is ${statusWord(change)}: ${change.summary}`),
      h("p", { class: "remedy" }, figures.filter(Boolean).join("; ")),
      h("p", { id: "stalled", hidden: !change.stalled }, change.stalled),
      h("progress", { value, max: max || 1, "aria-label": "Data copied", hidden: !isPending(change) }),
      h("div", { class: "actions", hidden: !isPending(change) }, h("button", button, "Cancel change"), links),
      refusal && trouble(refusal),
    );
  };
}

const rank = (step) => (step.stalled ? -1 : Object.keys(MOVE_TONES).indexOf(step.state));
const mostUrgent = (steps) => [...steps].sort((a, b) => rank(a) - rank(b)).slice(0, MOVES_SHOWN_MAX);
const stateOf = (step) =>
  h("span", { class: `state ${step.stalled ? "warn" : MOVE_TONES[step.state]}` }, step.state.toLowerCase());

function splitsTable(splits) {
  const shown = mostUrgent(splits);
  const numbers = ["Size", "Copied", "Pause"].map((title) => ({ title, n: true }));
  const row = (split) => [
    partitionLink(split.partitionId),
    partitionLink(split.childId),
    bytes(split.bytes),
    bytes(split.bytesDone),
    split.pauseMs === null ? "–" : duration(split.pauseMs),
    stateOf(split),
    split.stalled ?? "",
  ];
  return [
    h("h2", null, "Splits"),
    table("Splits", ["Partition", "New partition", ...numbers, "State", "Waits for"], shown.map(row)),
    shown.length < splits.length &&
      h("p", { class: "hint" }, `${count(shown.length)} of ${plural(splits.length, "split")}.`),
  ];
}

// The moves of a change, or without `withState` those of a plan.
export function movesTable(moves, withState) {
  const shown = mostUrgent(moves);
  const broker = (node) => (node === null ? "–" : `broker ${node}`);
  const planned = (move) => [
    move.partitionId === 0 ? "system group" : withState ? partitionLink(move.partitionId) : `${move.partitionId}`,
    broker(move.from),
    broker(move.to),
    bytes(move.bytes),
  ];
  const observed = (move) => [...planned(move), bytes(move.bytesDone), stateOf(move), move.stalled ?? ""];
  const columns = ["Partition", "From", "To", { title: "Size", n: true }];
  if (withState) columns.push({ title: "Copied", n: true }, "State", "Waits for");
  return [
    table("Moves", columns, shown.map(withState ? observed : planned), "No replica moves."),
    shown.length < moves.length &&
      h("p", { class: "hint" }, `${count(shown.length)} of ${plural(moves.length, "move")}.`),
  ];
}

function details(change) {
  const { rebalanceId } = change;
  return [
    facts(
      ["Requested by", change.requestedBy],
      ["Started", clock(change.startedAt)],
      ["Duration", took(change)],
      ["New priorities", count(change.priorities.length)],
      rebalanceId !== null && ["Leaders", h("a", { href: `#/runs/${rebalanceId}` }, `rebalance ${rebalanceId}`)],
    ),
    change.splits?.length > 0 && splitsTable(change.splits),
    h("h2", null, "Moves"),
    movesTable(change.moves, true),
  ];
}

export function show(content, id) {
  const title = `Change ${id}`;
  const draw = () => {
    const { value: change, error } = polled;
    if (change ? !isPending(change) : error?.status === 404) polled.close();
    if (change) announce(`${title} is ${statusWord(change)}.`);
    fill(
      content,
      h("p", { class: "crumb" }, h("a", { href: "#/cluster" }, "Cluster")),
      h("h1", { tabindex: "-1" }, title),
      h("div", null, loading(polled)),
      change && [progress(change), warnings(change.warnings), details(change)],
    );
  };
  const polled = poll(`${CHANGES}/${id}`, POLL_MS, draw);
  const progress = progressOf(polled, draw);
  draw();
  return { title, close: polled.close };
}
