// Estimates when a peer crashed from the events of its neighbours, which notice before the page does. Pure.

const LEARNS = new Set(["following", "observing"]);

/**
 * The peers whose loss one peer noticed, according to its frames.
 * @param {object[]} frames by time
 * @param {number} leader its leader before the first frame, -1: none
 * @returns {[number, number][]} each peer, and when it was noticed
 */
export function missedIn(frames, leader = -1) {
  const found = [];
  for (const { fact, wall_ms } of frames) {
    if (!fact) continue;
    if (fact.event === "link_down") found.push([fact.peer, wall_ms]);
    else if (fact.event === "learner_left") found.push([fact.learner, wall_ms]);
    else if (fact.event === "established") leader = fact.leader;
    else if (fact.event === "state_changed") {
      if (LEARNS.has(fact.old) && fact.new === "looking" && leader > 0) found.push([leader, wall_ms]);
      leader = -1;
    }
  }
  return found;
}
