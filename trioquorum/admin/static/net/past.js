// Questions about the past of znodes, to the admin port of a peer: it has its logs read, and answers line by line.
import { protocols, socketUrl } from "./feed.js";
import { fromHex, encoded } from "../model/bytes.js";

const LOST = "the peer did not answer to the end";
const OTHERS_MS = 2000; // one that hangs must not hold up the answer

/**
 * Ask a peer for changes or a tree.
 * @param {string} admin its admin port
 * @param {object} question as `Asked` in admin/history.py
 * @returns {Promise<{found: object[], rest: object}>} the results, and the remaining information
 */
export function askPast(admin, token, question) {
  return new Promise((resolve, reject) => {
    const socket = new WebSocket(socketUrl(admin, "/history"), protocols("trioquorum.history", token));
    const decoder = new TextDecoder();
    const found = [];
    let text = "";
    let rest = null;
    const read = (line) => {
      if (!line) return;
      const said = JSON.parse(line);
      if (said.error) reject(new Error(said.error));
      else if ("path" in said) found.push(said);
      else rest = said;
    };
    socket.binaryType = "arraybuffer";
    socket.onopen = () => socket.send(JSON.stringify(question));
    socket.onmessage = ({ data }) => {
      const lines = (text + decoder.decode(data, { stream: true })).split("\n");
      text = lines.pop();
      lines.forEach(read);
    };
    socket.onclose = () => (rest ? resolve({ found, rest }) : reject(new Error(LOST)));
  });
}

/**
 * The same, with the clients of all sessions as far as any peer knows them: each knows those that were connected to it.
 * @param {string[]} others admin ports of the other peers
 */
export async function askPastOfAll(admin, others, token, question) {
  const answer = await askPast(admin, token, question);
  const nameless = answer.found.filter(({ session, client }) => session && !client);
  const sessions = [...new Set(nameless.map(({ session }) => session))];
  if (!sessions.length) return answer;
  const asked = { want: "clients", sessions, logins: question.logins };
  await Promise.all(others.map(async (other) => {
    const late = new Promise((resolve) => setTimeout(resolve, OTHERS_MS));
    const said = await Promise.race([askPast(other, token, asked).catch(() => null), late]);
    for (const change of nameless) Object.assign(change, said?.rest.clients[change.session]);
  }));
  return answer;
}

/** The data of a znode in an answer. */
export function dataOf(node) {
  return "data_hex" in node ? fromHex(node.data_hex) : encoded(node.data ?? "");
}

/** An ACL in an answer, as a session wants it. */
export function aclOf(node) {
  const bits = { r: 1, w: 2, c: 4, d: 8, a: 16 };
  return (node.acl ?? []).map((entry) => {
    const [first, last] = [entry.indexOf(":"), entry.lastIndexOf(":")];
    const perms = [...entry.slice(last + 1)].reduce((all, letter) => all | bits[letter], 0);
    return { perms, scheme: entry.slice(0, first), id: entry.slice(first + 1, last) };
  });
}
