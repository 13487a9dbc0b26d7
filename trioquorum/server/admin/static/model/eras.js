// The periods of each leader and the faults of the ensemble, for the history bar. Pure.
import { arePartitioned, isQuorum } from "./quorum.js";
import { sidesAfter } from "./state.js";

const ENDS = new Set(["state_changed", "peer_started", "peer_stopped", "page_lost"]);
const LEARNER_EVENTS = new Set(["learner_synced", "learner_left"]);
const FAULT_EVENTS = new Set(["page_lost", "page_paused", "page_partition", "peer_stopped"]);
const FAULTS = new Set(["partition", "cut", "one_way", "pause"]); // of a simulation; a crash is a peer that is lost
const OVER = "is over";

const isFault = ({ fact }) => FAULT_EVENTS.has(fact.event) || (fact.event === "struck" && FAULTS.has(fact.fault) && fact.what !== OVER);

/** Whether an event frame matters to `erasOf` or `faultTimesOf`. */
export const isMilestone = (frame) =>
  frame.fact.event === "established" || ENDS.has(frame.fact.event) || LEARNER_EVENTS.has(frame.fact.event) || isFault(frame) ||
  sidesAfter([], frame.fact) !== null;

/**
 * The periods in which a leader served, by start time, from the events of all peers: a leader that never came
 * back is known from its followers' events. A leader that is paused, or has lost its quorum, no longer serves, although it
 * may not report that for a long time. If it recovers, it has another period in the same epoch.
 * @param {{peer: number, wall_ms: number, fact: Record<string, any>}[]} frames by time
 * @param {import("./quorum.js").Member[]} members
 * @returns {{leader: number, epoch: number, from_ms: number, to_ms: number}[]} `to_ms` is Infinity while it lasts
 */
export function erasOf(frames, members = []) {
  const eras = [];
  const terms = new Map(); // peer -> the era in which it leads or follows
  const newest = new Map(); // epoch -> its newest era; a standalone server has several per epoch
  const learners = new Map(); // leader -> the peers that it reports as synchronized; the page may not see them itself
  const paused = new Set();
  let groups = [];
  const review = (era, wall_ms) => {
    if (!era?.told || era.over || !members.length) return;
    const supporters = [...era.there, ...(learners.get(era.leader) ?? [])].filter((id) => !paused.has(id) && !arePartitioned(groups, id, era.leader));
    if (!paused.has(era.leader) && isQuorum(members, supporters)) resume(era, wall_ms);
    else suspend(era, wall_ms);
  };
  for (const { peer, wall_ms, fact } of frames) {
    const serves = fact.event === "established";
    const before = terms.get(peer);
    if (serves || ENDS.has(fact.event)) leave(terms, peer, wall_ms);
    if (fact.event === "learner_synced") learners.set(peer, (learners.get(peer) ?? new Set()).add(fact.learner));
    if (fact.event === "learner_left") learners.get(peer)?.delete(fact.learner);
    if (fact.event === "page_paused") paused[fact.paused ? "add" : "delete"](peer);
    groups = sidesAfter(groups, fact) ?? groups;
    if (ENDS.has(fact.event)) {
      paused.delete(peer);
      learners.delete(peer);
      if (fact.event !== "page_lost" || fact.crashed) for (const synced of learners.values()) synced.delete(peer);
    }
    if (!serves) review(before ?? eras.at(-1), wall_ms);
    if (!serves) continue;
    let era = newest.get(fact.epoch);
    if (!era || (era.over && fact.leader === peer)) {
      era = { leader: fact.leader, epoch: fact.epoch, periods: [{ from_ms: wall_ms, to_ms: Infinity }], told: false, over: false, there: new Set() };
      newest.set(fact.epoch, era);
      eras.push(era);
    }
    terms.set(peer, era);
    era.there.add(peer);
    era.told ||= peer === era.leader;
    if (!era.told) resume(era, wall_ms);
    else if (!isOpen(era)) review(era, wall_ms);
  }
  return eras.flatMap(({ leader, epoch, periods }, at) => {
    // A partitioned leader steps down only after the others have elected its successor.
    const next = eras[at + 1];
    const end_ms = next?.epoch > epoch ? next.periods[0].from_ms : Infinity;
    return periods.filter(({ from_ms }) => from_ms <= end_ms).map(({ from_ms, to_ms }) => ({ leader, epoch, from_ms, to_ms: Math.min(to_ms, end_ms) }));
  });
}

const isOpen = ({ periods }) => periods.at(-1).to_ms === Infinity;

function suspend(era, wall_ms) {
  if (isOpen(era)) era.periods.at(-1).to_ms = wall_ms;
}

function resume(era, wall_ms) {
  if (!isOpen(era)) era.periods.push({ from_ms: wall_ms, to_ms: Infinity });
}

/** An era ends with its leader; if that reported nothing itself, with its last follower. */
function leave(terms, peer, wall_ms) {
  const era = terms.get(peer);
  if (!era) return;
  terms.delete(peer);
  era.there.delete(peer);
  if (peer === era.leader) era.over = true;
  if (peer === era.leader || (!era.told && !era.there.size)) suspend(era, wall_ms);
}

/** The times of all injected faults and lost peers, in order. */
export function faultTimesOf(frames) {
  return frames.filter(isFault).map(({ wall_ms }) => wall_ms);
}
