// Reads whole subtrees for previews and searches, many requests at a time. The peer does the writing: see bulk.js.
import { joined } from "../model/paths.js";

export const NODES_MAX = 100_000;
export const BYTES_MAX = 64_000_000;
const AT_ONCE = 200; // requests
const BYTES_AT_ONCE = 4_000_000;
const RESERVED = "/zookeeper"; // the servers' own znodes

const NO_NODE = -101;
const NO_PERMISSION = -102;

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

const sizeOf = ({ stat }) => stat?.dataLength ?? 0;

/** Add the znode's path to the error of a request. */
const named = (path, request) => request.catch((error) => {
  throw Object.assign(new Error(`${path}: ${error.message}`), { code: error.code });
});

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
