// Recordings: files of msgpack objects, a header and then `[peer, frame]` in time order. Their content is untrusted.
import { decodeAll, encode } from "../net/msgpack.js";

const VERSION = 1;
const SNAPSHOT_LISTS = ["members", "links", "learners"];

/** Serialize everything in a model as the chunks of a recording. */
export function written(model, title) {
  const head = { recording: VERSION, kind: "live", title, members: model.members };
  return [head, ...model.dump()].map(encode);
}

/**
 * The head and the frames of a recording; frames of kinds that are not known are left out.
 * @param {Uint8Array} bytes
 * @returns {{head: object, frames: [number, object][]}}
 * @throws {Error} the file is not a valid recording
 */
export function read(bytes) {
  const objects = decodeAll(bytes);
  const head = objects.next().value;
  if (head?.recording !== VERSION) throw new Error("it is not a recording of a supported version");
  if (!Array.isArray(head.members) || !head.members.every(({ id }) => Number.isSafeInteger(id))) throw new Error("it lists no members");
  const frames = [];
  for (const object of objects) {
    const [peer, frame] = Array.isArray(object) ? object : [];
    if (!Number.isSafeInteger(peer) || !Number.isFinite(frame?.wall_ms)) throw new Error(`object ${frames.length + 1} is not a frame`);
    if (isKnown(frame)) frames.push([peer, frame]);
  }
  frames.sort((a, b) => a[1].wall_ms - b[1].wall_ms);
  return { head: { ...head, title: String(head.title ?? "") }, frames };
}

function isKnown(frame) {
  if (frame.frame === "event") return typeof frame.fact?.event === "string";
  if (frame.frame === "snapshot") return SNAPSHOT_LISTS.every((name) => Array.isArray(frame[name]));
  return frame.frame === "sample";
}
