// Converts znode data to and from text, hexadecimal and JSON. Pure.

const NOT_TEXT = /[\0-\x08\x0e-\x1f]/;
const TAIL_MASK = 0xc0;
const TAIL = 0x80; // UTF-8 continuation bytes
const TAILS_MAX = 3;
const DIGITS = Array.from({ length: 256 }, (_, byte) => byte.toString(16).padStart(2, "0"));

const CR = 13;
const LF = 10;

export const encoded = (text) => new TextEncoder().encode(text);

/** Decode bytes as UTF-8 text; null if they are binary. */
export function asText(bytes) {
  try {
    const text = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(bytes);
    return NOT_TEXT.test(text) ? null : text;
  } catch {
    return null;
  }
}

/**
 * Detect the line ending of a text: "\r\n" or "\n", or "" if mixed. A text field only has "\n", so a caller that
 * reads the text back has to restore the original line ends.
 */
export function lineEnd(bytes) {
  let [pairs, ends, returns] = [0, 0, 0];
  for (let at = bytes.indexOf(LF); at >= 0; at = bytes.indexOf(LF, at + 1)) {
    ends += 1;
    if (bytes[at - 1] === CR) pairs += 1;
  }
  for (let at = bytes.indexOf(CR); at >= 0; at = bytes.indexOf(CR, at + 1)) returns += 1;
  if (!returns) return "\n";
  return pairs === ends && pairs === returns ? "\r\n" : "";
}

export const asHex = (bytes) => Array.from(bytes, (byte) => DIGITS[byte]).join(" ");

/** Parse words of hexadecimal digits; null if they are invalid. A word has whole bytes, or is a single one like 0x1. */
export function fromHex(text) {
  const words = text.split(/\s+/).map((word) => word.replace(/^0x(.+)/i, (_, rest) => rest.padStart(2, "0")));
  if (words.some((word) => word.length % 2 || /[^0-9a-f]/i.test(word))) return null;
  const digits = words.join("");
  return Uint8Array.from({ length: digits.length / 2 }, (_, at) => parseInt(digits.slice(2 * at, 2 * at + 2), 16));
}

/** Whether two values have the same bytes. */
export const isSame = (one, other) => one.length === other.length && one.every((byte, at) => byte === other[at]);

const TOKEN = /"(?:[^"\\]|\\.)*"|[{}[\],:]|[^\s{}[\],:"]+/g;

/**
 * Indent JSON; null if the text is not a JSON object or array. Only white space changes, because numbers may exceed
 * JavaScript's precision, and a key may be duplicated.
 * @param {string} text
 * @param {number} most approximate maximum length; longer output is cut off with "…"
 */
export function asJson(text, most = Infinity) {
  if (!/^\s*[[{]/.test(text)) return null;
  try {
    JSON.parse(text);
  } catch {
    return null;
  }
  const parts = [];
  let [depth, length, before] = [0, 0, ""];
  for (const [token] of text.matchAll(TOKEN)) {
    const closes = token === "}" || token === "]";
    if (closes) depth -= 1;
    const empty = closes && (before === "{" || before === "[");
    const part = (before === "," || before === "{" || before === "[" || closes) && !empty ? `\n${"  ".repeat(depth)}${token}` : token;
    parts.push(part, token === ":" ? " " : "");
    if (token === "{" || token === "[") depth += 1;
    before = token;
    length += part.length;
    if (length > most) return `${parts.join("")}\n…`;
  }
  return parts.join("");
}

/** The end of a page of at most `size` bytes that starts at `from`; never inside a character or a CR LF. */
export function partEnd(bytes, from, size) {
  let end = Math.min(bytes.length, from + size);
  for (let at = 0; at < TAILS_MAX && end < bytes.length && (bytes[end] & TAIL_MASK) === TAIL; at++) end--;
  return bytes[end] === LF && bytes[end - 1] === CR && end - 1 > from ? end - 1 : end;
}

/** A copy of `bytes` with the range from `from` to `to` replaced by `part`. */
export function spliced(bytes, from, to, part) {
  const all = new Uint8Array(from + part.length + bytes.length - to);
  all.set(bytes.subarray(0, from));
  all.set(part, from);
  all.set(bytes.subarray(to), from + part.length);
  return all;
}

/** A size in readable units. */
export function sizeText(bytes) {
  if (bytes < 1000) return `${bytes} B`;
  return bytes < 1e6 ? `${Number((bytes / 1e3).toPrecision(3))} kB` : `${Number((bytes / 1e6).toPrecision(3))} MB`;
}
