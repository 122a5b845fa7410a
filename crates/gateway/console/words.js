// Numbers and states as people read them. Nothing here touches the page.

const WHOLE = new Intl.NumberFormat("en");

export const count = (n) => (n === null || n === undefined ? "–" : WHOLE.format(n));
export const plural = (n, one, many = `${one}s`) => `${count(n)} ${n === 1 ? one : many}`;

export const sentence = (text) => text[0].toUpperCase() + text.slice(1).replace(/\.?$/, ".");

// Per second, or a load.
export const rate = (n) => (n > 0 && n < 10 ? `${Math.max(0.1, Number(n.toFixed(1)))}` : count(n && Math.round(n)));

export function bytes(n) {
  if (n === null || n === undefined) return "–";
  const units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
  let i = 0;
  while (n >= 1024 && i + 1 < units.length) [n, i] = [n / 1024, i + 1];
  return `${i === 0 || n >= 100 ? Math.round(n) : n.toFixed(1)} ${units[i]}`;
}

export function millis(n) {
  if (n === null || n === undefined) return "–";
  return n < 10 ? `${n.toFixed(1)} ms` : n < 1000 ? `${Math.round(n)} ms` : duration(n);
}

export function duration(ms) {
  const s = ms / 1000;
  if (ms < 1000) return `${Math.round(ms)} ms`;
  if (s < 60) return `${s < 10 ? s.toFixed(1) : Math.floor(s)} s`;
  if (s < 3600) return `${Math.floor(s / 60)} min ${Math.floor(s % 60)} s`;
  if (s < 86400) return `${Math.floor(s / 3600)} h ${Math.floor((s % 3600) / 60)} min`;
  return `${Math.floor(s / 86400)} d ${Math.floor((s % 86400) / 3600)} h`;
}

// Local time; the date only where it is not today's.
export function clock(text, now = new Date()) {
  if (!text) return "–";
  const at = new Date(text);
  const pad = (n, digits = 2) => String(n).padStart(digits, "0");
  const time = `${pad(at.getHours())}:${pad(at.getMinutes())}:${pad(at.getSeconds())}`;
  if (at.toDateString() === now.toDateString()) return time;
  return `${at.getFullYear()}-${pad(at.getMonth() + 1)}-${pad(at.getDate())} ${time}`;
}

const list = (items) => (items.length < 2 ? items.join("") : `${items.slice(0, -1).join(", ")} and ${items.at(-1)}`);
export const some = (ids, most = 4) => (ids.length <= most ? list(ids) : `${ids.slice(0, most).join(", ")} and ${ids.length - most} more`);

// What a replica does. Nobody hears one whose broker is away; one that is fetched from the others takes no part either.
export const role = (replica, brokers) => (replica.role === "inactive" && brokers.some((broker) => broker.nodeId === replica.nodeId && !broker.reachable) ? "down" : replica.learner ? "learner" : replica.role);

// As evenkeel status judges it, and a rebalance. Entries without bytes are more than the leader's log still holds.
const LAG_BYTES_MAX = 8 * 1024 * 1024;
export const lags = (replica) => !replica.learner && (replica.lagBytes === null ? replica.lagEntries > 0 : replica.lagBytes > LAG_BYTES_MAX);

// The cluster in one sentence, what would help in another, and how bad it is: good, note, warn or bad.
export function verdict({ health }, isRebalancing) {
  const [first, ...others] = [...health.problems, ...health.warnings];
  const rest = others.map(({ what, fix }) => sentence(`${what}: ${fix}`));
  const routine = first?.kind === "UNBALANCED" || first?.kind === "MAINTENANCE";
  if (!health.healthy) return { tone: health.state === "degraded" ? "warn" : "bad", headline: sentence(`${health.state}: ${first.what}`), remedy: sentence(first.fix), rest };
  if (isRebalancing && (!first || routine)) return { tone: "note", headline: "A rebalance is running. Every partition is served.", rest };
  if (first) return { tone: "note", headline: `Healthy, but ${first.what}.`, remedy: sentence(first.fix), rest };
  return { tone: "good", headline: health.balanced ? "Healthy and balanced." : "Healthy.", rest };
}

// Only a leader knows how many records its partition has, and how large they are.
export const ifLed = (partition, value) => (partition.leader === null ? null : value);
export const totalRecords = ({ partitions }) => (partitions.length > 0 && partitions.every((partition) => partition.leader !== null) ? count(partitions.reduce((sum, partition) => sum + partition.records, 0)) : "unknown");

// How bad a broker's state is. The gateway words it, as `evenkeel brokers` does.
export const brokerTone = (broker) => (broker.state === "up" ? "good" : broker.state === "drained" ? "note" : broker.state?.split(", ").every((word) => ["disk slow", "stopping", "drained"].includes(word)) ? "warn" : "bad");

// Whether priorities decide who should lead. Other policies choose by counts or by load.
export const byPriority = (view) => (view?.health.policy ?? "primary") === "primary";

// Without a margin the next loss stops a partition; one with two replicas never has any.
export const marginTone = (margin, replicas) => (margin < 0 ? "bad" : margin === 0 && replicas > 2 ? "warn" : null);

// The smallest of any partition.
export const quorumMargin = (view) => view.partitions.reduce((least, partition) => Math.min(least, partition.quorumMargin), Infinity);

// The most that any follower lacks, in words. One whose lag is unknown may lack the most.
export function largestLag(view) {
  const all = view.partitions.flatMap((partition) => partition.replicas.map((replica) => replica.lagEntries));
  const most = all.reduce((a, b) => Math.max(a, b ?? 0), 0);
  if (all.length === 0 || all.includes(null)) return most === 0 ? "unknown" : `${plural(most, "entry", "entries")} or more`;
  return most === 0 ? "none" : plural(most, "entry", "entries");
}

// What a run did, or a plan would do, split by what becomes of each partition.
export function split(run) {
  const moves = run.partitions.filter((p) => p.result === null || p.to !== null);
  const stays = run.partitions.filter((p) => p.result === "ALREADY_LEADER" && p.to === null);
  const skips = run.partitions.filter((p) => p.result !== null && p.to === null && p.result !== "ALREADY_LEADER");
  return { moves, stays, skips };
}

// A replica's priority; digits are last, so that they line up.
export const priority = (replica, partition) => `${replica.nodeId === partition.primary ? "preferred, " : ""}${replica.priority}`;

// Why, without the partition that the row is about.
export const why = (partition) => (partition.detail ?? "").replace(/^partition \d+: /, "");

// Partitions of which the same is said, together: {ids, first}, most of them first.
export function together(partitions, said) {
  const groups = new Map();
  for (const partition of partitions) {
    const key = said(partition);
    if (!groups.has(key)) groups.set(key, { ids: [], first: partition });
    groups.get(key).ids.push(partition.partitionId);
  }
  return [...groups.values()].sort((a, b) => b.ids.length - a.ids.length);
}

// What became of a partition, by the API's name for it.
// A run tells of all partitions; those that were led as wanted from the beginning were left alone.
export const takingPart = (run) => run.partitions.filter((p) => p.result !== "ALREADY_LEADER" || p.to !== null);

export const outcomeWord = (result) => ({ TRANSFERRED: "moved", ALREADY_LEADER: "stayed" })[result] ?? result.toLowerCase().replaceAll("_", " ");

// Leaders and records by broker once a plan is carried out.
export function afterwards(view, plan) {
  const after = new Map(view.brokers.map((broker) => [broker.nodeId, { leaders: 0, records: 0 }]));
  const planned = new Map(plan.partitions.map((p) => [p.partitionId, p.to ?? p.currentLeader]));
  for (const partition of view.partitions) {
    const leader = planned.get(partition.partitionId) ?? partition.leader;
    const entry = leader === null ? undefined : after.get(Number(leader));
    if (!entry) continue;
    entry.leaders += 1;
    entry.records += partition.records;
  }
  return after;
}
