// One run: live while it goes on, and what became of each partition.

import { actionButton } from "./action.js";
import { dated } from "./age.js";
import { Problem, ask, get } from "./api.js";
import { announce, brokerLink, facts, fill, h, partitionLink, table } from "./page.js";
import { OFTEN_MS, Poll } from "./polling.js";
import { said } from "./remedies.js";
import { clock, count, duration, millis, outcomeWord, plural, sentence, takingPart, why } from "./words.js";

const PATH = "/cluster/v2/rebalance";
// More rows than anybody reads: those that are done and went well are counted instead.
const ROWS_MAX = 300;

// `given` is an id, or "latest" for the run that a remedy speaks of.
export function show(content, given) {
  let id = given === "latest" ? null : given;
  const read = async () => {
    id ??= (await get(`${PATH}/history`)).rebalances[0]?.rebalanceId;
    if (!id) throw new Problem(404, "Not Found", "there has been no rebalance yet");
    const run = await get(`${PATH}/${id}`);
    return { ...run, partitions: takingPart(run) };
  };
  const cancel = async () => {
    const { wasRunning } = (await ask("DELETE", `${PATH}/${id}`)).value;
    await polled.again();
    return wasRunning ? "Cancelling: transfers in flight finish, and no others start." : "The run had ended already.";
  };
  let spoken = null;
  const render = () => {
    const run = polled.value;
    if (run?.result) polled.close();
    const text = run && `Rebalance ${id}: ${run.result ? outcome(run) : progress(run)}`;
    if (text && text !== spoken) announce(text);
    spoken = text;
    fill(content, h("h1", { tabindex: "-1" }, `Rebalance ${id ?? ""}`), dated(polled, run && shown(run, cancel)));
  };
  const polled = new Poll(read, render, OFTEN_MS / 2);
  render();
  return { title: `Rebalance ${id ?? ""}`.trim(), update: render, close: () => polled.close() };
}

const done = (run) => run.partitions.filter((partition) => partition.progress === "COMPLETED").length;
const progress = (run) => `${count(done(run))} of ${count(run.partitions.length)} done`;

function tally(run) {
  const by = new Map();
  for (const { result } of run.partitions) if (result) by.set(result, (by.get(result) ?? 0) + 1);
  return [...by].sort((a, b) => b[1] - a[1]);
}

function outcome(run) {
  const words = { COMPLETED: "Completed", CANCELLED: "Cancelled", FAILED: "Ended, but not every partition could be moved" };
  const results = tally(run).map(([result, n]) => `${count(n)} ${outcomeWord(result)}`).join(", ");
  const isSpent = run.result === "CANCELLED" && !run.cancelRequested && run.partitions.some((partition) => partition.reason === "BUDGET_SPENT");
  return `${isSpent ? "Stopped, because the pause budget was spent" : words[run.result] ?? run.result}: ${results || "nothing to do"}`;
}

const TONES = { COMPLETED: "good", CANCELLED: "warn", FAILED: "bad" };

function shown(run, cancel) {
  const gaps = run.partitions.map((partition) => partition.gapMs).filter((gap) => gap !== null).sort((a, b) => a - b);
  const ended = run.finishedAt !== undefined;
  const elapsed = ended ? duration(new Date(run.finishedAt) - new Date(run.startedAt)) : null;
  return [
    h("section", { class: `verdict ${ended ? TONES[run.result] : "note"}`, "aria-label": "Progress" },
      h("p", { class: "headline", id: "run-state" }, ended ? `${outcome(run)}.` : `${run.cancelRequested ? "Cancelling" : "Running"}: ${progress(run)}.`),
      run.waiting && h("p", { id: "run-waiting" }, said(sentence(run.waiting))),
      h("progress", { max: Math.max(1, run.partitions.length), value: done(run), "aria-label": "Partitions done" }),
      !ended && h("div", { class: "actions" }, actionButton({ id: "cancel", label: run.cancelRequested ? "Cancelling…" : "Cancel", title: `Cancel rebalance ${run.rebalanceId}`, run: cancel, danger: true, disabled: run.cancelRequested }),
        h("span", { class: "hint" }, "Transfers in flight finish, and no others start."))),
    facts(["Started", clock(run.startedAt)], elapsed && ["Duration", elapsed], ["Policy", run.policy], ["Plan", h("code", null, run.plan)],
      ["Write pause", gaps.length ? `${millis(gaps.reduce((a, b) => a + b, 0))} in total` : "–"],
      gaps.length > 0 && ["Longest", millis(gaps.at(-1))]),
    partitions(run),
  ];
}

function partitions(run) {
  const order = { TRANSFERRING: 0, PENDING: 2, COMPLETED: 3 };
  const rank = (partition) => (partition.progress === "COMPLETED" && partition.result !== "TRANSFERRED" && partition.result !== "ALREADY_LEADER" ? 1 : order[partition.progress]);
  const sorted = [...run.partitions].sort((a, b) => rank(a) - rank(b) || a.partitionId - b.partitionId);
  const by = (node) => (node === null ? "–" : brokerLink(node));
  const state = (partition) => {
    const [tone, word] = partition.result ? [{ TRANSFERRED: "good", ALREADY_LEADER: "same", CANCELLED: "warn" }[partition.result] ?? "bad", outcomeWord(partition.result)]
      : partition.progress === "TRANSFERRING" ? ["note", "moving"] : ["same", "pending"];
    return h("span", { class: `state ${tone}` }, word);
  };
  // What moved says so itself.
  const explained = run.partitions.some((partition) => partition.result !== "TRANSFERRED");
  return [
    table("Partitions of this run", [{ title: "Partition", n: true }, "State", "From", "To", { title: "Write pause", n: true }, ...(explained ? ["Why"] : [])],
      sorted.slice(0, ROWS_MAX).map((partition) => [partitionLink(partition.partitionId), state(partition), by(partition.from ?? partition.currentLeader), by(partition.to), millis(partition.gapMs),
        ...(explained ? [partition.result === "TRANSFERRED" ? "" : said(why(partition))] : [])]), "No partitions."),
    sorted.length > ROWS_MAX && h("p", { class: "hint" }, `And ${plural(sorted.length - ROWS_MAX, "more partition")}. `, h("code", null, `evenkeel rebalance status ${run.rebalanceId}`), " lists them all."),
  ];
}
