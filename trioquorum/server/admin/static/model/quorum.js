// Quorum rules, the members' addresses, and the sides of a partition. Pure.

/** @typedef {{id: number, role: string, weight: number, group: ?number}} Member */

const TRANSPORTS = new Map(Object.entries({ tcp: "TCP", tls: "TLS", ws: "WebSocket", wss: "secure WebSocket" }));

const sum = (numbers) => numbers.reduce((all, each) => all + each, 0);

/**
 * Whether these peers are a quorum: more than half of the voters, or of the weight in more than half of the groups.
 * @param {Member[]} members
 * @param {Iterable<number>} ids
 */
export function isQuorum(members, ids) {
  const present = new Set(ids);
  const voters = members.filter(({ role }) => role === "participant");
  if (!voters.some(({ group }) => group !== null && group !== undefined)) {
    return voters.filter(({ id }) => present.has(id)).length > Math.floor(voters.length / 2);
  }
  const groups = Map.groupBy(voters.filter(({ weight }) => weight > 0), ({ group }) => group);
  const won = [...groups.values()].filter((all) => {
    const there = all.filter(({ id }) => present.has(id)).map(({ weight }) => weight);
    return sum(there) > Math.floor(sum(all.map(({ weight }) => weight)) / 2);
  });
  return won.length > Math.floor(groups.size / 2);
}

/** Describe the quorum rule of these members; empty if they are not known. */
export function quorumText(members) {
  const voters = members.filter(({ role }) => role === "participant");
  if (!voters.length) return "";
  if (voters.some(({ group }) => group !== null)) return "the majority of the weight, in a majority of the groups";
  return `${Math.floor(voters.length / 2) + 1} of ${voters.length} votes`;
}

/** A member's client address as `host:port`, with a wildcard replaced by its host name; else just its host. */
export function addressOf({ client, quorum }) {
  const parts = (address) => /^\w+:\/\/(.*?)(?::(\d+))?$/.exec(address ?? "")?.slice(1) ?? ["", ""];
  const [own] = parts(quorum);
  const [host, port] = parts(client);
  if (!host) return own;
  return `${["0.0.0.0", "[::]", "::"].includes(host) ? own : host}:${port}`;
}

/** The names of the transports of the members' quorum and election links. An unknown transport is named by its scheme. */
export function transportsOf(members) {
  const schemes = members.flatMap(({ quorum, election }) => [quorum, election]).map((address) => /^([\w+.-]+):\/\//.exec(address)?.[1]);
  return [...new Set(schemes)].filter(Boolean).sort().map((scheme) => TRANSPORTS.get(scheme) ?? scheme);
}

/** The name of the side of a partition that a peer is on, "A" for the first; empty for a peer on no side. */
export function sideOf(groups, id) {
  const at = groups.findIndex((group) => group.includes(id));
  return at < 0 ? "" : String.fromCharCode(65 + at);
}

/** Whether a partition separates two peers; a peer on no side reaches all others. */
export function arePartitioned(groups, one, other) {
  const [a, b] = [sideOf(groups, one), sideOf(groups, other)];
  return a !== "" && b !== "" && a !== b;
}
