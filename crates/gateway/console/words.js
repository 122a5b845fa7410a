// Numbers and states as people read them. Nothing here touches the page.

const WHOLE = new Intl.NumberFormat("en");

export const count = (n) => (n === null || n === undefined ? "–" : WHOLE.format(n));
export const plural = (n, one, many = `${one}s`) => `${count(n)} ${n === 1 ? one : many}`;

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
export function verdict(view, operations) {
  const { brokers, partitions } = view;
  const away = brokers.filter((broker) => !broker.reachable).map((broker) => broker.nodeId);
  const leaderless = partitions.filter((partition) => partition.leader === null).map((partition) => partition.partitionId);
  const off = partitions.filter((partition) => partition.leader !== null && !partition.balanced);
  const full = brokers.filter((broker) => broker.reachable && broker.diskFull).map((broker) => broker.nodeId);
  const hanging = brokers.filter((broker) => broker.reachable && broker.diskHangs).map((broker) => broker.nodeId);
  const ill = [
    [full, "is full", "are full", "Free some space, or enlarge the disks."],
    [hanging, "is not responding", "are not responding", "See docs/runbooks/EvenkeelDiskHangs.md."],
  ].filter(([nodes]) => nodes.length);
  const disks = ill.map(([nodes, one, many]) => (nodes.length === 1 ? `The disk of broker ${nodes[0]} ${one}.` : `The disks of brokers ${some(nodes)} ${many}.`)).join(" ");
  const mend = ill.map(([, , , remedy]) => remedy).join(" ");
  // Their leaders say so by calling themselves unhealthy.
  const unwritable = partitions.filter((partition) => partition.replicas.some((replica) => replica.role === "leader" && replica.health === "unhealthy"));
  const damaged = brokers.filter((broker) => broker.stateDamaged).map((broker) => broker.nodeId);
  const margin = quorumMargin(view);
  const told = (tone, headline, remedy = "") => ({ tone, headline, remedy });
  const look = damaged.length ? `See the log of broker ${some(damaged)} and docs/runbooks/EvenkeelStateDamaged.md before you start or restart it.` : "";
  const startable = away.filter((node) => !damaged.includes(node));
  const start = away.length ? `${look} ${startable.length ? `Start ${startable.length === 1 ? "broker" : "brokers"} ${some(startable)}.` : ""}`.trim() : "";
  if (away.length === brokers.length) return told("bad", "No broker is reachable.", "Check that the brokers are running and that this gateway's cluster.brokers lists them.");
  if (partitions.length === 0) return told("warn", "No partition is known yet.", "Wait for the brokers to report.");
  const diverged = brokers.filter((broker) => broker.quarantinedPartitions?.length || broker.disputedPartitions?.length).map((broker) => broker.nodeId);
  if (diverged.length) return told("bad", `Replicas on broker ${some(diverged)} have diverged from their peers.`, "Run evenkeel health, and see docs/runbooks/EvenkeelReplicaDiverged.md.");
  const refused = brokers.find((broker) => broker.refused);
  if (refused) return told("bad", `The gateway ignores broker ${refused.nodeId}.`, refused.refused);
  if (leaderless.length) {
    const which = leaderless.length === partitions.length ? "No partition has a leader" : `${plural(leaderless.length, "partition")} of ${count(partitions.length)} ${leaderless.length === 1 ? "has" : "have"} no leader (${some(leaderless)})`;
    return told("bad", `${which}: reads and writes wait.`, start || "An election is probably in progress. If this persists, check the brokers' logs.");
  }
  if (unwritable.length) {
    const which = unwritable.length === partitions.length ? "No partition accepts writes" : `${plural(unwritable.length, "partition")} of ${count(partitions.length)} ${unwritable.length === 1 ? "accepts" : "accept"} no writes (${some(unwritable.map((p) => p.partitionId))})`;
    return told("bad", `${which}. ${disks}`, `${mend} ${start}`.trim());
  }
  if (view.systemLeader === null) return told("bad", "The system group has no leader: records are served, but nothing can be rebalanced.", start || "Check the brokers' logs.");
  if (away.length) {
    const spare = margin > 0 ? `${plural(margin, "more replica")} of any partition may fail` : "one more failure stops some of them";
    return told("warn", `${away.length === 1 ? "Broker" : "Brokers"} ${some(away)} ${away.length === 1 ? "is" : "are"} down. Every partition is served; ${spare}.`, start);
  }
  if (disks) return told("warn", `${disks} Every partition is served by other brokers.`, mend);
  if (damaged.length) return told("warn", `Damage was found in the state database of ${damaged.length === 1 ? "broker" : "brokers"} ${some(damaged)}.`, look);
  const sick = partitions.filter((partition) => partition.replicas.some((replica) => !replica.learner && replica.health !== "healthy"));
  if (sick.length) return told("warn", `All brokers are up, but ${plural(sick.length, "partition")} ${sick.length === 1 ? "has" : "have"} an unhealthy replica (${some(sick.map((p) => p.partitionId))}).`, "This is temporary after a restart.");
  const behind = partitions.filter((partition) => partition.replicas.some(lags));
  if (behind.length) {
    const nodes = brokers.map((broker) => broker.nodeId).filter((node) => behind.some((partition) => partition.replicas.some((replica) => replica.nodeId === node && lags(replica))));
    const [who, has] = nodes.length === 1 ? ["broker", "it has"] : ["brokers", "they have"];
    return told("warn", `Every partition is served, but ${who} ${some(nodes)} ${nodes.length === 1 ? "lags" : "lag"} too much to lead ${plural(behind.length, "partition")}.`, `Wait until ${has} caught up${off.length ? ", then rebalance" : ""}.`);
  }
  if (operations.running) return told("note", "A rebalance is running. Every partition is served.");
  if (operations.paused) return told("note", "Healthy; rebalancing is paused.", "Resume it when maintenance is over.");
  if (off.length) return told("note", `Healthy, but ${plural(off.length, "partition")} of ${count(partitions.length)} ${off.length === 1 ? "is" : "are"} not on ${off.length === 1 ? "its" : "their"} preferred leader.`, `A rebalance moves ${off.length === 1 ? "it" : "them"} back.`);
  const drained = brokers.filter((broker) => broker.drained).map((broker) => broker.nodeId);
  if (drained.length) return told("note", `Healthy; ${drained.length === 1 ? "broker" : "brokers"} ${some(drained)} ${drained.length === 1 ? "is" : "are"} drained and ${drained.length === 1 ? "leads" : "lead"} nothing.`, "Undrain when maintenance is over.");
  return told("good", "Healthy and balanced.");
}

// Without a margin the next loss stops a partition; one with two replicas never has any.
export const marginTone = (margin, replicas) => (margin < 0 ? "bad" : margin === 0 && replicas > 2 ? "warn" : null);

// The smallest of any partition.
export const quorumMargin = (view) => view.partitions.reduce((least, partition) => Math.min(least, partition.quorumMargin), Infinity);

// The most that any follower lacks: {entries, bytes, partitionId, nodeId}, or null.
export function largestLag(view) {
  let largest = null;
  for (const partition of view.partitions) {
    for (const replica of partition.replicas) {
      if (replica.lagEntries !== null && (largest === null || replica.lagEntries > largest.entries)) {
        largest = { entries: replica.lagEntries, bytes: replica.lagBytes, partitionId: partition.partitionId, nodeId: replica.nodeId };
      }
    }
  }
  return largest;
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
