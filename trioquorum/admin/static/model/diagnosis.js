// What is the matter with a peer: what is known, since when, and what it waits for. Pure.
import { areParted, isQuorum, quorumText } from "./quorum.js";
import { lasted, peersText } from "./words.js";

const LEARNS = new Set(["following", "observing"]);
const JOIN_MS = 5000; // a peer finds a leader that it reaches much sooner
const HANGING_FLUSH_MS = 2000; // as `trioquorum status` has it

/**
 * The reported state of all peers at one time.
 * @typedef {object} Scene
 * @property {import("./quorum.js").Member[]} members
 * @property {Map<number, object>} states of `state.js`
 * @property {number[][]} groups the sides of a partition, none: []
 * @property {number} parted_ms since when there are these sides
 */

/** @typedef {{kind: string, known: string, since_ms: number, awaited: string}} Matter
 * `kind`: gone (it does not answer), alone (it leads nobody, or has lost its leader), waits (it is on its way) */

const isHere = (state) => state.alive && !state.paused && !state.silent;
const diskHangs = (state) => state.pending_flush_ms > HANGING_FLUSH_MS;

/** A leader's supporters: itself, and the reachable peers that report following it. */
export function supporters({ states, groups }, id) {
  const follow = [...states.values()].filter(
    (state) => isHere(state) && LEARNS.has(state.role) && state.leader === id && !areParted(groups, id, state.id),
  );
  return [id, ...follow.map((state) => state.id)];
}

/** The peer that leads: it reports that role, serves, and has a quorum of supporters; null when there is none. */
export function leaderOf(scene) {
  const leading = [...scene.states.values()]
    .filter((state) => isHere(state) && state.role === "leading" && state.serving)
    .filter(({ id }) => !scene.members.length || isQuorum(scene.members, supporters(scene, id)));
  return leading.sort((a, b) => b.epoch - a.epoch)[0] ?? null;
}

/**
 * What is the matter with a peer, or null when nothing is.
 * @param {Scene} scene
 * @param {number} id
 * @returns {?Matter}
 */
export function matterOf(scene, id) {
  const state = scene.states.get(id);
  if (state.paused) return gone("is paused: it answers nobody and keeps its connections", state.paused_ms, "be resumed");
  if (!state.alive && state.role === "unknown") return gone("has not answered yet", 0, "answer at its admin port");
  if (!state.alive) return gone(state.role === "stopped" ? "has stopped" : "has been unreachable", state.since_ms, "be started again");
  if (state.silent) return gone("keeps its connection open but has been silent", state.received_ms, "answer");
  if (state.role === "leading") return ofLeader(scene, state);
  if (state.role === "looking") return ofLooking(scene, state);
  return LEARNS.has(state.role) ? ofLearner(scene, state) : null;
}

const gone = (known, since_ms, awaited) => ({ kind: "gone", known, since_ms, awaited: `It has to ${awaited}.` });

function ofLeader(scene, state) {
  const with_it = supporters(scene, state.id);
  const enough = !scene.members.length || isQuorum(scene.members, with_it);
  if (enough && state.serving) return null;
  const missing = voters(scene.members).filter((id) => !with_it.includes(id));
  const needs = `It needs ${quorumText(scene.members)} and waits for ${peersText(missing, "or")}`;
  if (!state.serving) {
    const known = "was elected and gathers a quorum that has its history";
    return { kind: "waits", known, since_ms: state.since_ms, awaited: enough ? "Its epoch begins in a moment." : `${needs}.` };
  }
  return {
    kind: "alone",
    known: `still claims to lead epoch ${state.epoch}, but ${with_it.length > 1 ? `only ${peersText(with_it.slice(1))} follow` : "nobody follows"}`,
    since_ms: lostAt(scene, state, missing),
    awaited: diskHangs(state)
      ? "It cannot take another role before its disk answers."
      : `${needs}; until it notices that they are silent and steps down, no write to it is acknowledged.`,
  };
}

const voters = (members) => members.filter(({ role }) => role === "participant").map(({ id }) => id);

/** When a leader lost its quorum: when the follower left without which it has none. */
function lostAt({ members, states, groups, parted_ms }, leader, missing) {
  const left = missing.map((id) => {
    const state = states.get(id);
    const follows = LEARNS.has(state?.role) && state.leader === leader.id;
    return { id, ms: areParted(groups, leader.id, id) ? parted_ms : follows ? state.received_ms : state?.since_ms ?? 0 };
  });
  left.sort((a, b) => a.ms - b.ms);
  const present = new Set([...states.keys()]);
  for (const { id, ms } of left) {
    present.delete(id);
    if (!isQuorum(members, present)) return Math.max(ms, leader.since_ms);
  }
  return leader.since_ms;
}

function ofLooking({ members, states, groups }, state) {
  const reached = [...states.values()].filter((it) => isHere(it) && !areParted(groups, state.id, it.id)).map(({ id }) => id);
  const known = "looks for a leader";
  if (members.length && !isQuorum(members, reached)) {
    const missing = voters(members).filter((id) => !reached.includes(id));
    const awaited = `No leader is possible here: that needs ${quorumText(members)}, and ${peersText(missing)} cannot be reached.`;
    return { kind: "alone", known, since_ms: state.since_ms, awaited };
  }
  const leader = leaderOf({ members, states, groups });
  const sampled_ms = state.zxid_ms;
  if (leader && sampled_ms - Math.max(state.since_ms, leader.since_ms) > JOIN_MS && !state.election.has(leader.id)) {
    return { kind: "alone", known, since_ms: state.since_ms, awaited: `It has no link to peer ${leader.id}, which leads.` };
  }
  return { kind: "waits", known, since_ms: state.since_ms, awaited: `It waits until ${quorumText(members) || "a quorum"} agree on one.` };
}

function ofLearner({ states, groups, parted_ms }, state) {
  const leader = states.get(state.leader);
  if (leader && areParted(groups, state.id, leader.id)) {
    const awaited = "It looks for another one as soon as it notices the silence.";
    return { kind: "alone", known: `is cut off from its leader, peer ${leader.id}`, since_ms: parted_ms, awaited };
  }
  if (state.serving) return null;
  const from = state.leader > 0 ? ` of peer ${state.leader}` : "";
  return { kind: "waits", known: `gets the history${from}`, since_ms: state.since_ms, awaited: "It serves when it has all of it." };
}

const isSound = (state) => isHere(state) && !state.standstill_ms && !diskHangs(state);

/**
 * The sick parts of a peer that runs, whatever its role: its disk, its process, its links. Each is a phrase after its name.
 * @param {Scene} scene
 * @param {number} id
 * @returns {string[]}
 */
export function ailmentsOf({ states, groups }, id) {
  const state = states.get(id);
  if (!isHere(state)) return [];
  const found = [];
  const { pending_flush_ms, standstill_ms, slow_link_ms } = state;
  if (diskHangs(state)) found.push(`has a disk that has not answered for ${Math.floor(pending_flush_ms / 1000)} s`);
  if (standstill_ms) found.push(`stands still again and again, for ${lasted(standstill_ms)} or longer`);
  if (!state.serving || standstill_ms) return found; // It does not try its links, or cannot time them.
  // A peer that is down or sick itself, and a partition, have a line of their own.
  const runs = (other) => states.has(other) && isSound(states.get(other));
  const [unreached, slow] = [state.unreached, state.slow].map((ids) => ids.filter((it) => runs(it) && !areParted(groups, id, it)));
  if (unreached.length) found.push(`does not reach ${peersText(unreached)}`);
  if (slow.length) found.push(`has slow links to ${peersText(slow)}: an answer takes ${lasted(slow_link_ms)}`);
  return found;
}

/** A partition in words, for each side: its peers, and whether it can write. */
export function partitionText({ members, groups }) {
  return groups.map((group, at) => {
    const can = members.length && isQuorum(members, group) ? "has the quorum and accepts writes" : "has no quorum and cannot write";
    return `Side ${String.fromCharCode(65 + at)} (${peersText(group)}) ${can}.`;
  }).join(" ");
}
