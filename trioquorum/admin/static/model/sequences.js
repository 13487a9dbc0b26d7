// How far sequence counters must be advanced so that a restored subtree numbers new children after the old ones. Pure.
//
// The rules and limits are those of `trioquorum undo` (client/undo.py).
import { parentOf } from "./paths.js";

const ADVANCE_MAX = 5_000_000; // steps to get past restored children
const TOP_UP_MAX = 100_000; // further steps, to continue where the original counters stood
const SUFFIX = /\d{10}$/;

/** A parent's next sequence number. That counts creates, whereas a stat's cversion counts deletes too. */
export const nextSequence = ({ cversion, numChildren }) => ((cversion + numChildren) >>> 0) >>> 1;

/**
 * @param {{path: string, sequence?: number}[]} nodes the znodes to create; `sequence` is the original's next number
 * @param {Map<string, {now: number, sequence?: number}>} existing the counters of parents that exist
 * @returns {Map<string, number>} the numbers to skip below each path, before its children are created
 */
export function sequenceSkips(nodes, existing) {
  const parents = new Map([...existing].map(([path, counter]) => [path, { ...counter, created: 0, after: 0 }]));
  for (const { path, sequence } of nodes) parents.set(path, { now: 0, sequence, created: 0, after: 0 });
  for (const { path } of nodes) {
    const parent = parents.get(parentOf(path));
    if (!parent) continue;
    parent.created += 1;
    const suffix = Number(SUFFIX.exec(path)?.[0] ?? Infinity);
    // Ten digits far above the counter are something else, such as a timestamp.
    if (suffix < (parent.sequence === undefined ? ADVANCE_MAX : Math.max(parent.sequence, TOP_UP_MAX))) parent.after = Math.max(parent.after, suffix + 1);
  }
  const skips = new Map();
  let [budget, total] = [TOP_UP_MAX, 0];
  for (const [path, { now, sequence = 0, created, after }] of parents) {
    let skip = Math.max(0, after - now);
    total += skip;
    if (total > ADVANCE_MAX) {
      throw new Error(`the sequence counter of ${path} is too high to be advanced past its children; trioquorum import --no-sequences creates them anyway`);
    }
    const topUp = sequence - now - skip - created;
    if (topUp > 0 && topUp <= budget) [skip, budget] = [skip + topUp, budget - topUp];
    if (skip) skips.set(path, skip);
  }
  return skips;
}
