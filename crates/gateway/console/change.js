// One change of the cluster: its progress, why it is stalled, and its splits and moves.

import { actionButton } from "./action.js";
import { dated } from "./age.js";
import { ask } from "./api.js";
import { announce, facts, fill, h, partitionLink, table } from "./page.js";
import { OFTEN_MS, Poll } from "./polling.js";
import { said } from "./remedies.js";
import { bytes, clock, count, duration, plural } from "./words.js";

export const CHANGES = "/cluster/v2/changes";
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
    texts.map((text) => h("p", null, h("strong", null, "Warning: "), said(text))),
  );

const isStalled = (change) => change.status === "RUNNING" && Boolean(change.stalled);
const tone = (change) => (isStalled(change) ? "warn" : (STATUS_TONES[change.status] ?? "note"));
const statusWord = (change) => (isStalled(change) ? "stalled" : change.status.toLowerCase());

export const status = (change) => h("span", { class: `state ${tone(change)}` }, statusWord(change));

// A change's progress, with its cancel button. `polled` shows the change.
export function progress(change, polled, ...links) {
  const { id } = change;
  const run = async () => {
    await ask("DELETE", `${CHANGES}/${id}`);
    await polled.again();
    return `Cancelling change ${id}. Finished moves stay.`;
  };
  const [value, max] = change.bytes > 0 ? [change.bytesDone, change.bytes] : [change.copiesDone, change.copies];
  const copied = `${count(change.copiesDone)} of ${plural(change.copies, "copy", "copies")} done`;
  const splits = change.splits ?? [];
  const splitsDone = splits.filter((split) => split.state === "DONE").length;
  const figures = [
    splits.length > 0 && `${count(splitsDone)} of ${plural(splits.length, "split")} done`,
    (change.copies > 0 || !change.request?.partitions) && copied,
    `${bytes(change.bytesDone)} of about ${bytes(change.bytes)}.`,
  ];
  const disabled = change.status !== "RUNNING";
  const cancel = {
    id: "cancel-change",
    label: "Cancel change",
    title: `Cancel change ${id}`,
    run,
    danger: true,
    disabled,
  };
  return h(
    "div",
    { class: `verdict ${tone(change)}`, id: "change", "data-key": "change" },
    h("p", { class: "headline" }, `Change ${id} is ${statusWord(change)}: ${change.summary}`),
    h("p", { class: "remedy" }, figures.filter(Boolean).join("; ")),
    h("p", { id: "stalled", hidden: !change.stalled }, said(change.stalled)),
    h("progress", { value, max: max || 1, "aria-label": "Data copied", hidden: !isPending(change) }),
    h("div", { class: "actions", hidden: !isPending(change) }, actionButton(cancel), links),
  );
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
    said(split.stalled),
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
  const observed = (move) => [...planned(move), bytes(move.bytesDone), stateOf(move), said(move.stalled)];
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
  let spoken = null;
  const draw = () => {
    const change = polled.value;
    if (change && !isPending(change)) polled.close();
    if (change && spoken !== statusWord(change)) {
      spoken = statusWord(change);
      announce(`${title} is ${spoken}.`);
    }
    fill(
      content,
      h("p", { class: "crumb" }, h("a", { href: "#/cluster" }, "Cluster")),
      h("h1", { tabindex: "-1" }, title),
      dated(polled, change && [progress(change, polled), warnings(change.warnings), details(change)]),
    );
  };
  const polled = new Poll(`${CHANGES}/${id}`, draw, OFTEN_MS);
  draw();
  return { title, update: draw, close: () => polled.close() };
}
