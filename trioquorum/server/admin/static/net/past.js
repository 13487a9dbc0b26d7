// Queries the history of znodes through a peer's admin port, which reads its logs and streams JSON lines.

const LOST = "the peer's response was incomplete";
const UNAVAILABLE = 409; // the status of a peer that cannot prove its response
const OTHERS_MS = 2000; // timeout for the other peers, so that a hung one does not delay the result

/**
 * Query a peer for changes or for a past tree.
 * @param {string} admin its admin port
 * @param {object} question the query, as defined in admin/history.py
 * @returns {Promise<{found: Record<string, any>[], rest: Record<string, any>}>} the results, and the remaining information
 */
export function askPast(admin, login, question) {
  return new Promise((resolve, reject) => {
    const socket = login.open(admin, "/history", "trioquorum.history");
    const decoder = new TextDecoder();
    const found = [];
    let text = "";
    let rest = null;
    const read = (line) => {
      if (!line) return;
      const said = JSON.parse(line);
      if (said.error) reject(Object.assign(new Error(said.error), { status: said.status }));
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
 * Like `askPast`, and add each session's client from whichever peer it was connected to.
 * @param {string[]} others admin ports of the other peers
 */
export async function askPastOfAll(admin, others, login, question) {
  const answer = await askAny([admin, ...others], login, question);
  const nameless = answer.found.filter(({ session, client }) => session && !client);
  const sessions = [...new Set(nameless.map(({ session }) => session))];
  if (!sessions.length) return answer;
  const asked = { want: "clients", sessions };
  const replies = [];
  await Promise.all(others.map(async (other) => {
    const late = new Promise((resolve) => setTimeout(resolve, OTHERS_MS));
    const said = await Promise.race([askPast(other, login, asked).catch(() => null), late]);
    replies.push(said?.rest);
  }));
  for (const change of nameless) Object.assign(change, findWriter(change, replies));
  return answer;
}

/** The address and identities that a session had when it made `change` (`find_writer` in past/known_clients.py). */
function findWriter({ session, zxid }, replies) {
  const records = replies.flatMap((reply) => reply?.records?.[session] ?? []);
  const earlier = records.filter(({ after }) => BigInt(after) < BigInt(zxid));
  const found = earlier.sort((a, b) => Number(BigInt(a.after) - BigInt(b.after))).at(-1);
  if (!found) return {};
  return found.identities.length ? { client: found.client, identities: found.identities } : { client: found.client };
}

/** The response of the first peer that can prove it. If all have a gap in the changes, that of the first, with its notes. */
async function askAny(admins, login, question) {
  const strict = question.want === "changes" && admins.length > 1 ? { ...question, complete: true } : question;
  let first = null;
  for (const admin of admins) {
    try {
      return await askPast(admin, login, strict);
    } catch (error) {
      if (error.status && error.status !== UNAVAILABLE) throw error;
      first ??= error;
    }
  }
  if (strict === question) throw first;
  return askPast(admins[0], login, question);
}
