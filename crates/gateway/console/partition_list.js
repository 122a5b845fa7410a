// Searches, filters and sorts partitions. Nothing here touches the page.

/**
 * @typedef {object} Partition
 * @property {number} partitionId
 * @property {number | null} leader
 * @property {boolean} balanced
 * @property {number} quorumMargin
 * @property {number} records
 * @property {number} [sizeBytes]
 * @property {{work: number, writesPerSecond: number, readsPerSecond: number} | null} [load]
 * @property {{nodeId: number, lagEntries: number | null}[]} replicas
 */

// An unknown lag may be the largest.
const UNKNOWN_LAG = Number.MAX_SAFE_INTEGER;

/** @type {Record<string, [string, (partition: Partition) => boolean]>} */
export const FILTERS = {
  all: ["all partitions", () => true],
  off: ["unbalanced", (partition) => partition.leader !== null && !partition.balanced],
  lag: ["with lag, or unknown lag", (partition) => partition.replicas.some((replica) => replica.lagEntries !== 0)],
  weak: ["without a quorum margin", (partition) => partition.quorumMargin <= 0],
  none: ["without a leader", (partition) => partition.leader === null],
};

/**
 * The highest value comes first.
 * @type {Record<string, [string, (partition: Partition) => number]>}
 */
export const ORDERS = {
  load: ["hottest first", (partition) => partition.load?.work ?? 0],
  writes: ["most writes", (partition) => partition.load?.writesPerSecond ?? 0],
  reads: ["most reads", (partition) => partition.load?.readsPerSecond ?? 0],
  size: ["largest size", (partition) => partition.sizeBytes ?? 0],
  records: ["most records", (partition) => partition.records],
  lag: ["largest lag", ({ replicas }) => Math.max(0, ...replicas.map(({ lagEntries }) => lagEntries ?? UNKNOWN_LAG))],
  id: ["by number", () => 0],
};

export const SEARCH_HELP = "Search for numbers (7, 20-30), for a replica's broker (broker 2) or a leader (leader 2).";

/**
 * A partition matches if it has any of the numbers, and meets every other term. Null if the text is no search.
 * @param {string} text
 * @returns {((partition: Partition) => boolean) | null}
 */
export function parseSearch(text) {
  const ranges = [];
  const conditions = [];
  const term = /(?:(broker|leader)\s*(\d+))|(?:partitions?\s*)?(\d+)(?:\s*[-–]\s*(\d+))?/gi;
  const rest = text.replace(term, (_, word, node, first, last = first) => {
    if (!word) ranges.push([Number(first), Number(last)].sort((a, b) => a - b));
    else if (word.toLowerCase() === "leader") conditions.push(({ leader }) => leader === Number(node));
    else conditions.push(({ replicas }) => replicas.some(({ nodeId }) => nodeId === Number(node)));
    return "";
  });
  if (/[^\s,]/.test(rest)) return null;
  if (ranges.length > 0) conditions.push(({ partitionId: id }) => ranges.some(([a, b]) => a <= id && id <= b));
  return (partition) => conditions.every((holds) => holds(partition));
}

/**
 * @param {Partition[]} partitions
 * @param {string} order a key of ORDERS
 * @returns {Partition[]}
 */
export function sorted(partitions, order) {
  const [, value] = ORDERS[order];
  return [...partitions].sort((a, b) => value(b) - value(a) || a.partitionId - b.partitionId);
}
