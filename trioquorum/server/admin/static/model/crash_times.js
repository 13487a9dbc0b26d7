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

const SAME_LOSS_MS = 15000; // links to a lost peer time out at different moments

/**
 * When each peer was last lost by the others, and whether it led until then.
 * @param {object[][]} logs the frames of each peer, by time
 * @returns {Map<number, {ms: number, led: boolean}>}
 */
export function lastLosses(logs) {
  const isRoleChange = ({ fact }) => ["established", "state_changed"].includes(fact?.event);
  const latest = (found) => new Map(found.toSorted((a, b) => a[1] - b[1]));
  const asLeader = latest(logs.flatMap((frames) => missedIn(frames.filter(isRoleChange))));
  return new Map([...latest(logs.flatMap((frames) => missedIn(frames)))].map(([id, ms]) => {
    const led = ms - asLeader.get(id) < SAME_LOSS_MS;
    return [id, { ms: led ? asLeader.get(id) : ms, led }];
  }));
}
