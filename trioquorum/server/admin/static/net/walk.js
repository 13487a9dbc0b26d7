// Traverses a subtree with several requests in flight.
import { NO_NODE, NO_PERMISSION } from "./session.js";
import { joined } from "../model/paths.js";

const AT_ONCE = 200;
const REST_EVERY = 2000; // yield to the browser after this many nodes

/**
 * Call `found` for every node below `path`, parents first, until `signal` is aborted or it returns false.
 * Nodes that are deleted meanwhile, or are not readable, count as leaves.
 * @returns {Promise<{count: number, unread: number}>}
 */
export async function walk(session, path, found, signal) {
  let [count, unread, going] = [0, 0, true];
  let level = [path];
  while (level.length && going) {
    const next = [];
    for (let at = 0; at < level.length && going; at += AT_ONCE) {
      const parents = level.slice(at, at + AT_ONCE);
      const lists = await Promise.all(parents.map((parent) => session.getChildren(parent, false).catch(unreadable)));
      if (signal.aborted) return { count, unread };
      for (const [index, { children, refused }] of lists.entries()) {
        if (refused) unread += 1;
        for (const name of children) {
          const child = joined(parents[index], name);
          next.push(child);
          if (++count % REST_EVERY === 0) await new Promise((done) => setTimeout(done));
          going = found(child, name) !== false;
          if (!going) return { count, unread };
        }
      }
    }
    level = next;
  }
  return { count, unread };
}

function unreadable(error) {
  if (error.code !== NO_NODE && error.code !== NO_PERMISSION) throw error;
  return { children: [], refused: error.code !== NO_NODE };
}
