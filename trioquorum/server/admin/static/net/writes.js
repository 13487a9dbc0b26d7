// Writes to one znode, and finds out whether a write was applied when its reply is lost.
//
// A write names the version that the user saw, so the servers refuse it if the znode has changed. Versions restart when
// a znode is deleted and created again, and no request can name a czxid. So the czxid is compared just before the write,
// and again in its reply. A znode that is recreated between these two, with the same version, is overwritten; that is
// reported, and its value remains in the history.
//
// A write is never repeated. After a lost reply, the session reconnects and syncs, which rules out a late commit. The
// znode then usually shows the outcome. If other clients have written to it too, the peer's log names each author.
import { askPast } from "./past.js";
import { LOST, NO_NODE, NO_PERMISSION, NODE_EXISTS, OTHER_VERSION, ZooKeeperError } from "./session.js";
import { isSame } from "../model/bytes.js";
import { joined } from "../model/paths.js";
import { sessionText, zxidText } from "../model/state.js";

const NO_REPLY = new Set([LOST, -7, -122]); // the last two are timeouts
const SEQUENTIAL = 2; // a flag of a create request
const SEQUENCE_DIGITS = 10;

/** The error of a write that may or may not be applied. After any other error, nothing was written. */
export class UnknownOutcome extends Error {}

/**
 * The state of a znode's value or ACL that an edit is based on.
 * @typedef {Readonly<{path: string, czxid: bigint, version: number, content: any}>} Base
 */

/** @typedef {{zxid?: bigint, sent_ms?: number, path?: string, stat?: {czxid: bigint}}} Reply It is empty if the real reply was lost. */

/** @returns {Promise<Base>} */
export async function readValue(session, path, watch = false) {
  const { data, stat } = await session.getData(path, watch);
  return Object.freeze({ path, czxid: stat.czxid, version: stat.version, content: data ?? new Uint8Array(), stat });
}

/** @returns {Promise<Base>} */
export async function readAcl(session, path) {
  const { acl, stat } = await session.getACL(path);
  return Object.freeze({ path, czxid: stat.czxid, version: stat.aversion, content: acl });
}

/**
 * Replace the value that `base` describes. `onLost` is called if the reply is lost.
 * @returns {Promise<Reply>}
 */
export function writeValue(session, base, bytes, onLost) {
  const send = () => session.setData(base.path, bytes, base.version);
  return replace(session, base, { change: "changed", read: readValue, send, isOwn: (content) => isSame(content, bytes) }, onLost);
}

/**
 * Replace the ACL that `base` describes.
 * @returns {Promise<Reply>}
 */
export function writeAcl(session, base, acl, onLost) {
  const send = () => session.setACL(base.path, acl, base.version);
  const text = (entries) => JSON.stringify(entries.map(({ perms, scheme, id }) => [perms, scheme, id]));
  // The servers expand and reorder entries, so a different ACL may still be this one.
  const isOwn = (content) => text(content) === text(acl) || null;
  return replace(session, base, { change: "acl", read: readAcl, send, isOwn }, onLost);
}

async function replace(session, base, { change, read, send, isOwn }, onLost) {
  await session.sync();
  requireSameZnode(base.czxid, (await readAcl(session, base.path)).czxid);
  const inspect = async () => {
    const now = await read(session, base.path).catch(ifHiddenOrMissing);
    if (now?.czxid !== base.czxid || now.version > base.version + 1) return null;
    return now.version === base.version + 1 && isOwn(now.content);
  };
  return sendOnce(session, { send, inspect, change, query: { path: base.path } }, onLost);
}

/** Throw unless a znode is still the one that the user saw. */
export function requireSameZnode(seenCzxid, czxid) {
  if (czxid !== seenCzxid) throw new ZooKeeperError(OTHER_VERSION, "the znode was deleted and created again since it was read");
}

/**
 * Create a child of `parent`. The reply has its path.
 * @returns {Promise<Reply>}
 */
export async function createChild(session, parent, { name, bytes, flags, acl }, onLost) {
  const path = joined(parent, name);
  const statOf = async (each) => (await session.exists(each).catch(ifHiddenOrMissing))?.stat;
  await session.sync();
  const before = await statOf(parent);
  const since = session.lastZxid;
  const isSequential = Boolean(flags & SEQUENTIAL);
  if (!isSequential && (await statOf(path))) throw new ZooKeeperError(NODE_EXISTS);
  // A parent's counter counts creates, whereas its cversion counts deletes too.
  const number = before && String((before.cversion + before.numChildren) / 2).padStart(SEQUENCE_DIGITS, "0");
  const expected = isSequential ? `${path}${number}` : path;
  const inspect = async () => {
    if (before && (await statOf(parent))?.pzxid === before.pzxid) return false;
    const child = await readValue(session, expected).catch(ifHiddenOrMissing);
    return (child?.czxid > since && isSame(child.content, bytes)) || null;
  };
  const send = () => session.create(path, bytes, flags, acl);
  const query = isSequential ? { path: parent, below: true } : { path };
  return { path: expected, ...(await sendOnce(session, { send, inspect, change: "created", query, prefix: path }, onLost)) };
}

function ifHiddenOrMissing(error) {
  if (error.code !== NO_NODE && error.code !== NO_PERMISSION) throw error;
  return null;
}

/** Send a write. If its reply is lost, `inspect` says whether it was applied, or returns null if the tree does not show that. */
async function sendOnce(session, { send, inspect, change, query, prefix = "" }, onLost) {
  const [author, since] = [sessionText(session.id), session.lastZxid];
  try {
    const sent_ms = Date.now();
    return { ...(await send()), sent_ms };
  } catch (error) {
    if (!NO_REPLY.has(error.code)) throw error;
  }
  onLost();
  const findInLog = async () => {
    const question = { want: "changes", ...query, first: zxidText(since), complete: true };
    const { found, rest } = await askPast(session.admin, session.login, question);
    const later = found.filter((each) => each.change === change && BigInt(each.zxid) > since && each.path.startsWith(prefix));
    const own = later.find((each) => each.session === author);
    if (own) return { path: own.path };
    if (rest.hidden || rest.left_out || later.some((each) => !each.session)) throw new Error("the history is incomplete");
    return null;
  };
  let reply;
  try {
    const isApplied = await session.readLatest(inspect);
    reply = isApplied === null ? await findInLog() : isApplied && {};
  } catch (error) {
    throw new UnknownOutcome(`the connection was lost, and the outcome cannot be verified: ${error.message}`);
  }
  if (!reply) throw new ZooKeeperError(LOST, "the connection was lost before the servers had committed it");
  return reply;
}
