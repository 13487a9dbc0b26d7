// Reads, creates and removes whole subtrees, many requests at a time.
//
// The requests of a session are carried out in the order in which they were sent, so a parent only has to be sent before
// its children. A request whose reply was lost with the connection is sent again: its error then says whether it had
// been carried out. If a create fails, the znodes created so far are removed again; a move removes the
// old znodes last, each only in the version that was copied.
//
// Created znodes behave like the originals, by the rules of `trioquorum undo` (client/undo.py): sequence counters are
// advanced before the children return, and ACLs that would deny the rest of the work are applied last.
import { joined, parentOf } from "../model/paths.js";
import { nextSequence, sequenceSkips } from "../model/sequences.js";

export const NODES_MAX = 100_000;
export const BYTES_MAX = 64_000_000;
const AT_ONCE = 200; // requests
const BYTES_AT_ONCE = 4_000_000;
const TRIES = 5; // each waits for a connection first
const RESERVED = "/zookeeper"; // the servers' own znodes
const HIDDEN_HASH = /:x$/; // a redacted digest id, as shown to clients without ADMIN

const LARGE_BYTES = 1_040_000; // a larger value is written by setData, the shortest request for it
const PLACEHOLDER = "trioquorum-sequence-placeholder";
const PAIRS_AT_ONCE = 250; // creates and deletes of the placeholder in one multi
const PAIR_BYTES_MAX = 100_000; // of their paths
const [READ, WRITE, CREATE, DELETE, ADMIN] = [1, 2, 4, 8, 16];
const FLAGS = { container: 4, ttl: 5 };
const OPEN_ACL = [{ perms: 31, scheme: "world", id: "anyone" }];

const LOST = -4;
const NO_NODE = -101;
const NO_PERMISSION = -102;
const OTHER_VERSION = -103;
const NODE_EXISTS = -110;

/** @typedef {{path: string, stat: object, data: Uint8Array | null, acl: object[]}} Znode */
/** @typedef {{signal: AbortSignal, told: function(number): void}} Progress `told` receives how many are done */

/** Call `act` for every item, in concurrent batches; after an error the rest of its batch still completes. */
async function forAll(items, act, { signal, told } = {}) {
  for (let at = 0; at < items.length; ) {
    if (signal?.aborted) throw new Error("it was cancelled");
    const from = at;
    for (let bytes = 0; at < items.length && at - from < AT_ONCE && bytes < BYTES_AT_ONCE; at++) bytes += sizeOf(items[at]);
    const answers = await Promise.allSettled(items.slice(from, at).map(act));
    const failed = answers.find(({ status }) => status === "rejected");
    if (failed) throw failed.reason;
    told?.(at);
  }
}

const sizeOf = ({ data, stat }) => data?.length ?? stat?.dataLength ?? 0;

/** Add the znode's path to the error of a request. */
const named = (path, request) => request.catch((error) => {
  throw Object.assign(new Error(`${path}: ${error.message}`), { code: error.code });
});

/** Retry a write after connection loss. `done` is the error code that shows that an earlier attempt succeeded. */
async function withRetries(path, write, done) {
  for (let tries = 1; ; tries++) {
    try {
      return await named(path, write());
    } catch (error) {
      if (tries > 1 && error.code === done) return null;
      if (error.code !== LOST || tries === TRIES) throw error;
    }
  }
}

/**
 * All znodes of a subtree, parents first, with their stats.
 * @returns {Promise<{path: string, stat: object}[]>}
 */
export async function survey(session, top, { signal, told } = {}) {
  const found = [];
  for (let level = [top]; level.length; ) {
    const next = [];
    await forAll(level, async (path) => {
      try {
        const { children, stat } = await named(path, session.getChildren(path, false));
        found.push({ path, stat });
        for (const name of children) next.push(joined(path, name));
      } catch (error) {
        if (error.code !== NO_NODE || path === top) throw error;
      }
    }, { signal });
    level = next.filter((path) => path !== RESERVED);
    if (found.length + level.length > NODES_MAX) throw new Error(`there are more than ${NODES_MAX.toLocaleString("en")} znodes`);
    told?.(found.length);
  }
  return found;
}

/**
 * Give every value of the tree to `found(path, data)`, parents first, until that returns false. What was deleted meanwhile
 * or may not be read is left out.
 * @returns {Promise<number>} how many znodes may not be read
 */
export async function readValues(session, found, signal) {
  let [unread, going] = [0, true];
  const allowed = (request) => request.catch((error) => {
    if (error.code === NO_PERMISSION) unread += 1;
    else if (error.code !== NO_NODE) throw error;
  });
  for (let level = ["/"]; level.length && going; ) {
    const next = [];
    for (let at = 0; at < level.length && going; at += AT_ONCE) {
      const held = [];
      await forAll(level.slice(at, at + AT_ONCE), async (path) => {
        const answer = await allowed(session.getChildren(path, false));
        if (!answer) return;
        held.push({ path, stat: answer.stat });
        for (const name of answer.children) next.push(joined(path, name));
      }, { signal });
      await forAll(held, async ({ path, stat }) => {
        const answer = stat.dataLength ? await allowed(session.getData(path, false)) : { data: null };
        if (answer && going) going = found(path, answer.data ?? new Uint8Array()) !== false;
      }, { signal });
    }
    level = next;
  }
  return unread;
}

/** Split what `survey` found: ephemeral znodes belong to a client's session and cannot be copied. */
export function copyable(found) {
  const isEphemeral = ({ stat }) => stat.ephemeralOwner !== 0n;
  const nodes = found.filter((node) => !isEphemeral(node));
  const bytes = nodes.reduce((sum, { stat }) => sum + stat.dataLength, 0);
  if (!nodes.length) throw new Error("it is ephemeral: it belongs to the session of a client");
  if (bytes > BYTES_MAX) throw new Error(`its data is larger than ${BYTES_MAX / 1e6} MB`);
  return { nodes, bytes, ephemerals: found.filter(isEphemeral).map(({ path }) => path) };
}

/**
 * A subtree with data and ACLs, without its ephemeral znodes.
 * @returns {Promise<{nodes: Znode[], ephemerals: string[]}>}
 */
export async function readSubtree(session, top, progress) {
  const { nodes, ephemerals } = copyable(await survey(session, top, progress));
  await forAll(nodes, async (node) => {
    const { path } = node;
    const [{ data, stat }, { acl }] = await Promise.all([named(path, session.getData(path, false)), named(path, session.getACL(path))]);
    if (acl.some(({ scheme, id }) => scheme === "digest" && HIDDEN_HASH.test(id))) {
      throw new Error(`${path}: its ACL is shown in full only to those who may change it; log in first`);
    }
    Object.assign(node, { data, stat, acl, sequence: nextSequence(stat) });
  }, progress);
  return { nodes, ephemerals };
}

/**
 * Create znodes, given parents first. If one fails, those that were created are removed again.
 * @param {Map<string, number>} sequences the original counters of parents that exist already
 * @returns {Promise<{finish: function(): Promise<void>, undo: function(): Promise<Error[]>}>} `finish` applies the
 *   restrictive ACLs; until then, `undo` can remove the znodes
 */
export async function createAll(session, nodes, { signal, told } = {}, sequences = new Map()) {
  const [created, restricted] = [[], []];
  const undo = () => removeAllOf(session, created);
  const [paths, parents] = [(path) => path, parentOf].map((of) => new Set(nodes.map(({ path }) => of(path))));
  try {
    const outer = [...new Set([...parents, ...sequences.keys()])].filter((path) => !paths.has(path));
    const stats = await existing(session, outer.map((path) => ({ path })), { signal });
    const skips = sequenceSkips(nodes, new Map([...stats].map(([path, stat]) => [path, { now: nextSequence(stat), sequence: sequences.get(path) }])));
    const advanceAll = (some) => forAll(some.filter((path) => skips.has(path)), (path) => advance(session, path, skips.get(path), signal), { signal });
    await advanceAll(outer);
    const levels = Map.groupBy(nodes, ({ path }) => path.split("/").length);
    for (const [, level] of [...levels].sort(([a], [b]) => a - b)) {
      await forAll(level, async (node) => {
        const { path, data, kind, ttl_ms } = node;
        const large = sizeOf(node) + path.length > LARGE_BYTES;
        const acl = workableAcl(session, node.acl, (parents.has(path) || skips.has(path) ? CREATE | DELETE : 0) | (large ? WRITE : 0));
        await withRetries(path, () => session.create(path, large ? null : data, FLAGS[kind] ?? 0, acl, ttl_ms), NODE_EXISTS);
        const entry = { path, stat: { version: 0 } };
        created.push(entry);
        if (acl !== node.acl) restricted.push(node);
        if (!large) return;
        await withRetries(path, () => session.setData(path, data, 0), OTHER_VERSION);
        entry.stat.version = 1;
      }, { signal, told: () => told?.(created.length) });
      await advanceAll(level.map(({ path }) => path));
    }
  } catch (error) {
    const left = await undo();
    const rest = left.length ? `, except for ${left.length.toLocaleString("en")}: ${left[0].message}` : "";
    throw new Error(`${error.message}. ${created.length ? `The created znodes were removed again${rest}` : "Nothing was created"}`);
  }
  const finish = () => forAll(restricted.toReversed(), ({ path, acl }) => withRetries(path, () => session.setACL(path, acl, 0), OTHER_VERSION))
    .catch((error) => { throw new Error(`${error.message}. All znodes were created, but some ACLs still have a temporary entry`); });
  return { finish, undo };
}

/** `acl` if it grants `needed` to everyone, or else with a temporary entry that grants it to this session. */
function workableAcl(session, acl, needed) {
  const granted = acl.reduce((all, { scheme, perms }) => all | (scheme === "world" ? perms : 0), 0);
  if (!(needed & ~granted)) return acl;
  const own = session.logins.length ? { perms: needed | ADMIN | READ, scheme: "auth", id: "" } : { perms: needed | ADMIN, scheme: "world", id: "anyone" };
  return [...acl, own];
}

/** Skip `count` sequence numbers below `path`. A repeated attempt only skips more. */
async function advance(session, path, count, signal) {
  const placeholder = joined(path, PLACEHOLDER);
  const step = Math.max(1, Math.min(PAIRS_AT_ONCE, Math.floor(PAIR_BYTES_MAX / placeholder.length)));
  for (let done = 0; done < count; done += step) {
    if (signal?.aborted) throw new Error("it was cancelled");
    await withRetries(path, () => session.createAndDelete(placeholder, OPEN_ACL, Math.min(step, count - done)));
  }
}

/** Remove znodes, given parents first, in the versions that are known. Returns the errors of those that stay. */
async function removeAllOf(session, nodes, progress) {
  const errors = [];
  await forAll(nodes.toReversed(), ({ path, stat }) => withRetries(path, () => session.delete(path, stat.version), NO_NODE)
    .catch((error) => { if (error.code !== NO_NODE) errors.push(error); }), progress);
  return errors;
}

/**
 * Copy a subtree, and with `move` remove the old one. Ephemeral znodes stay, and with them those above them.
 * @returns {Promise<{copied: number, left: Error[]}>} `left`: what could not be removed, since it changed at the last moment
 */
export async function copySubtree(session, top, target, move, { signal, say }) {
  const part = (text) => ({ signal, told: (count) => say(`${count.toLocaleString("en")} znodes ${text}…`) });
  const { nodes, ephemerals } = await readSubtree(session, top, part("read"));
  const copies = nodes.map((node) => ({ ...node, path: target + node.path.slice(top.length) }));
  const { finish, undo } = await createAll(session, copies, part("created"));
  if (!move) return finish().then(() => ({ copied: nodes.length, left: [] }));
  const needed = new Set(ephemerals.flatMap(above));
  try {
    await forAll(nodes, (node) => unchanged(session, node, needed.has(node.path)), { signal });
  } catch (error) {
    const left = await undo();
    throw new Error(`${error.message}. Nothing was moved${left.length ? `, but a part of the copy is left: ${left[0].message}` : ""}`);
  }
  await finish();
  const { told } = part("removed from the source");
  return { copied: nodes.length, left: await removeAllOf(session, nodes.filter(({ path }) => !needed.has(path)), { told }) };
}

/** Which of these znodes exist: their stats by path. */
export async function existing(session, nodes, progress) {
  const stats = new Map();
  await forAll(nodes, async ({ path }) => {
    const answer = await named(path, session.exists(path)).catch((error) => { if (error.code !== NO_NODE) throw error; });
    if (answer) stats.set(path, answer.stat);
  }, progress);
  return stats;
}

/**
 * Create those of `nodes` that are not in `stats`; with `overwrite`, then give the others data and ACL, unless somebody
 * changed them since.
 */
export async function importSubtree(session, nodes, stats, overwrite, { signal, say }) {
  const part = (text) => ({ signal, told: (count) => say(`${count.toLocaleString("en")} znodes ${text}…`) });
  const sequences = new Map(nodes.filter(({ path, sequence }) => stats.has(path) && sequence !== undefined).map(({ path, sequence }) => [path, sequence]));
  const { finish } = await createAll(session, nodes.filter(({ path }) => !stats.has(path)), part("created"), sequences);
  await finish();
  if (!overwrite) return;
  let count = 0;
  try {
    await forAll(nodes.filter(({ path }) => stats.get(path)?.ephemeralOwner === 0n), async ({ path, data, acl }) => {
      const { version, aversion } = stats.get(path);
      await Promise.all([withRetries(path, () => session.setData(path, data, version), OTHER_VERSION),
        withRetries(path, () => session.setACL(path, acl, aversion), OTHER_VERSION)]);
      count += 1;
    }, part("overwritten"));
  } catch (error) {
    throw new Error(`${error.message}. The new znodes were created, but only ${count.toLocaleString("en")} of ${stats.size.toLocaleString("en")} existing ones were overwritten`);
  }
}

/** Give many znodes the same ACL. Those that were deleted meanwhile do not need it. */
export async function setAclOfAll(session, nodes, acl, { signal, say }) {
  let count = 0;
  try {
    await forAll(nodes, async ({ path }) => {
      await withRetries(path, () => session.setACL(path, acl, -1)).catch((error) => { if (error.code !== NO_NODE) throw error; });
      count += 1;
    }, { signal, told: (done) => say(`${done.toLocaleString("en")} ACLs saved…`) });
  } catch (error) {
    throw new Error(`${error.message}. ${count.toLocaleString("en")} of ${nodes.length.toLocaleString("en")} znodes have the new ACL, the others their old one`);
  }
}

function above(path) {
  const parent = parentOf(path);
  return parent === "/" ? [] : [parent, ...above(parent)];
}

/** Throw if a znode changed since it was read. If it `stays`, its children may change. */
async function unchanged(session, { path, stat }, stays) {
  const { stat: now } = await withRetries(path, () => session.exists(path));
  const fields = ["czxid", "mzxid", "aversion", ...(stays ? [] : ["pzxid"])];
  if (fields.some((field) => now[field] !== stat[field])) throw new Error(`${path} was changed meanwhile`);
}
