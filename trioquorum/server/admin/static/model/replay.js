// Chooses the time range and speed for the replay of an election. Pure.
import { isQuorum } from "./quorum.js";

const SHOWN_MS = 8000; // duration of a replay
const LEAD_MS = 30; // maximum lead-in and lead-out; also limited to half the election's duration
const LEAD_MIN_MS = 3;
const SLOWEST = 0.001;

/** Only peers of the quorum count: others may look for a leader for as long as they are cut off. */
function partOf({ frames, voters, leader }) {
  if (leader === null) return frames;
  const quorum = new Set([...voters, leader]);
  return frames.filter(({ peer }) => quorum.has(peer));
}

/**
 * The time range and playback speed for the replay of an election.
 * @param {import("./elections.js").Election} election
 * @returns {{from_ms: number, to_ms: number, speed: number}}
 */
export function replayOf(election) {
  const frames = partOf(election);
  const looks = frames.filter(({ fact }) => fact.event === "state_changed" && fact.new === "looking");
  const began_ms = looks[0]?.wall_ms ?? election.began_ms;
  const served = new Map(); // peer -> when it served first after the vote
  let voted = false;
  for (const { peer, fact, wall_ms } of frames) {
    if (fact.event === "elected" && fact.leader === election.leader) voted = true;
    if (voted && fact.event === "established" && !served.has(peer)) served.set(peer, wall_ms);
  }
  const ended_ms = served.size ? Math.max(...served.values()) : frames.at(-1).wall_ms;
  const lead_ms = Math.min(LEAD_MS, Math.max(LEAD_MIN_MS, (ended_ms - began_ms) / 2));
  const [from_ms, to_ms] = [began_ms - lead_ms, ended_ms + lead_ms];
  return { from_ms, to_ms, speed: Math.min(1, Math.max(SLOWEST, (to_ms - from_ms) / SHOWN_MS)) };
}

/**
 * The election to show at a time: the newest one in which a new leader was elected, or a quorum still looks for a leader;
 * not that of a peer that is cut off and stays LOOKING. One that is about to begin counts: that is where playing it begins.
 */
export function newestOf(elections, until_ms = Infinity, members = []) {
  const known = elections.filter(({ began_ms }) => began_ms <= until_ms + LEAD_MS);
  const counts = ({ joined, leader, heir, peers }) => !joined && ((leader ?? heir) !== null || isQuorum(members, peers));
  return known.findLast(counts) ?? known.at(-1) ?? null;
}
