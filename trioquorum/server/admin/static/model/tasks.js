// Finds the interesting parts of a process's task tree, and the role that a peer ended last. Pure.

/** @typedef {{name: string, nurseries: Task[][], left_out: number}} Task */

const ROLES = new Set(["leading", "following", "observing"]);

/** Whether a task runs the role loop. Its name includes the current role, as in `role: LEADING`. */
export const isRoleTask = ({ name }) => /^role(:|$)/.test(name);

/** Whether a task replicates transactions: the leader's `learner master`, or the `learner` of another role. */
export const isReplicationTask = ({ name }) => name === "learner master" || name === "learner";

/** The number of tasks below a task, including those that the peer left out of its response. */
export function countBelow({ nurseries, left_out }) {
  return nurseries.flat().reduce((sum, child) => sum + 1 + countBelow(child), left_out ?? 0);
}

/** The topmost tasks of a tree that `matches` accepts. */
export function findTasks(task, matches) {
  return matches(task) ? [task] : task.nurseries.flat().flatMap((child) => findTasks(child, matches));
}

/** The task `peer`. The whole tree stands in for it if the process has no such task, or embeds several peers. */
export function peerTaskOf(root) {
  const found = findTasks(root, ({ name }) => name === "peer");
  return found.length === 1 ? found[0] : root;
}

/** A copy of a tree without the subtrees in `removed`. */
export function without(task, removed) {
  const keep = (children) => children.filter((child) => !removed.includes(child)).map((child) => without(child, removed));
  return { ...task, nurseries: task.nurseries.map(keep) };
}

/** Whether an event reports that a peer has stopped leading, following or observing. */
export const endsRole = (fact) => fact.event === "state_changed" && ROLES.has(fact.old);

/**
 * The role that a peer's current process ended last, or null. `frames` are events in time order. If the reason begins
 * with the quorum address of one of `members`, it names that peer instead.
 * @returns {?{wall_ms: number, role: string, reason: string}}
 */
export function lastRoleEnd(frames, id, members) {
  const last = frames.findLast(({ peer, fact }) => peer === id && (endsRole(fact) || fact.event === "peer_started"));
  if (!last || !endsRole(last.fact)) return null;
  const { wall_ms, fact: { old: role, reason } } = last;
  const remote = members.find(({ quorum }) => reason.startsWith(`${quorum}: `));
  return { wall_ms, role, reason: remote ? reason.replace(remote.quorum, `the link to peer ${remote.id} failed`) : reason };
}
