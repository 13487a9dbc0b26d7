// A subtree as a JSON file: text as text, other data as base64, ACLs as ZooKeeper's tools write them. Pure.
//
//   {"format": "znodes", "version": 1, "top": "/config", "znodes": [
//     {"path": "", "text": "…", "acl": ["world:anyone:cdrwa"]},
//     {"path": "/app", "base64": "AP8=", "acl": ["digest:ann:hash:r"]}]}
//
// Paths are those below the top, parents first. Without `text` and `base64`, the data is null. That a znode is a
// container or has a time to live is not in the file, since servers do not report that to clients.
// `sequence` is a znode's next sequence number, if that differs from the number of its children in the file.
import { asText, encoded } from "./bytes.js";
import { parentOf } from "./paths.js";

const FORMAT = "znodes";
const VERSION = 1;
const LETTERS = { r: 1, w: 2, c: 4, d: 8, a: 16 };
const BITS = Object.entries(LETTERS);
const ACL_ENTRY = /^([^:]+):(.*):([rwcda]*)$/s;
const LONE_SURROGATE = /\p{Surrogate}/u; // no server can hold one
const CHUNK = 0x8000; // bytes that become arguments of one call

/**
 * Serialize a subtree as a list of strings, so that no single string holds the whole file.
 * @param {string} top
 * @param {object[]} nodes as `readSubtree` gives them
 */
export function written(top, nodes) {
  const above = top === "/" ? 0 : top.length;
  const children = Map.groupBy(nodes.filter(({ path }) => path !== top), ({ path }) => parentOf(path));
  const lines = nodes.map(({ path, data, acl, sequence }) => JSON.stringify({
    path: path === "/" ? "" : path.slice(above),
    ...dataOf(data),
    acl: acl.map(({ scheme, id, perms }) => `${scheme}:${id}:${BITS.filter(([, bit]) => perms & bit).map(([letter]) => letter).join("")}`),
    ...(sequence === (children.get(path)?.length ?? 0) ? {} : { sequence }),
  }));
  const head = `{"format": "${FORMAT}", "version": ${VERSION}, "top": ${JSON.stringify(top)}, "znodes": [\n`;
  return [head, ...lines.map((line, at) => `${line}${at < lines.length - 1 ? "," : ""}\n`), "]}\n"];
}

function dataOf(data) {
  if (!data) return {};
  const text = asText(data);
  if (text !== null) return { text };
  const parts = [];
  for (let at = 0; at < data.length; at += CHUNK) parts.push(String.fromCharCode(...data.subarray(at, at + CHUNK)));
  return { base64: btoa(parts.join("")) };
}

/**
 * Parse an exported file into znodes, parents first; throws an error that describes any defect.
 * @param {Uint8Array} bytes
 * @returns {{top: string, nodes: object[]}} paths are those below the top
 */
export function parsed(bytes) {
  let file;
  try {
    file = JSON.parse(new TextDecoder("utf-8", { fatal: true }).decode(bytes));
  } catch (error) {
    throw new Error(`This is not a JSON file in UTF-8: ${error.message}`);
  }
  if (file?.format !== FORMAT || !Array.isArray(file.znodes)) throw new Error('This is JSON, but not an export of znodes: it has no "format": "znodes"');
  if (file.version !== VERSION) throw new Error(`This file has version ${JSON.stringify(file.version)} of the format; this page reads version ${VERSION}`);
  if (typeof file.top !== "string" || !isPath(file.top === "/" ? "" : file.top)) throw new Error('"top" is not a path');
  const paths = new Set();
  const nodes = file.znodes.map((entry, at) => {
    try {
      const node = nodeOf(entry);
      if (paths.has(node.path)) throw new Error("it occurs twice in the file");
      if (node.path && !paths.has(node.path.slice(0, node.path.lastIndexOf("/")))) throw new Error("its parent must come before it");
      paths.add(node.path);
      return node;
    } catch (error) {
      throw new Error(`Znode ${at + 1} of the file, ${JSON.stringify(entry?.path)}: ${error.message}`);
    }
  });
  if (!nodes.length) throw new Error("The file has no znodes");
  return { top: file.top, nodes };
}

const isPath = (path) => path === "" ||
  (path.startsWith("/") && !LONE_SURROGATE.test(path) && path.slice(1).split("/").every((name) => !["", ".", ".."].includes(name)));

function nodeOf(entry) {
  const { path, text, base64, acl, sequence } = entry ?? {};
  if (typeof path !== "string" || !isPath(path)) throw new Error('"path" is not a path below the top');
  if (!Array.isArray(acl) || !acl.length) throw new Error('"acl" must be a list of entries like "world:anyone:cdrwa"');
  if (sequence !== undefined && !Number.isSafeInteger(sequence)) throw new Error('"sequence" must be a whole number');
  return { path, data: bytesOf(text, base64), acl: acl.map(aclEntry), sequence };
}

function bytesOf(text, base64) {
  if (text !== undefined && base64 !== undefined) throw new Error('it has both "text" and "base64"');
  if (text !== undefined) {
    if (typeof text !== "string" || LONE_SURROGATE.test(text)) throw new Error('"text" is not text');
    return encoded(text);
  }
  if (base64 === undefined) return null;
  try {
    if (typeof base64 !== "string") throw new TypeError();
    return Uint8Array.from(atob(base64), (letter) => letter.charCodeAt(0));
  } catch {
    throw new Error('"base64" is not base64');
  }
}

function aclEntry(text) {
  const [, scheme, id, letters] = ACL_ENTRY.exec(text) ?? [];
  if (!scheme) throw new Error(`${JSON.stringify(text)} is not an ACL entry like "world:anyone:cdrwa"`);
  return { scheme, id, perms: [...letters].reduce((perms, letter) => perms | LETTERS[letter], 0) };
}
