// Znode paths, and the safe display of arbitrary names. Pure.

export const joined = (parent, name) => (parent === "/" ? `/${name}` : `${parent}/${name}`);
export const parentOf = (path) => path.slice(0, path.lastIndexOf("/")) || "/";
export const nameOf = (path) => path.slice(path.lastIndexOf("/") + 1) || "/";

/** All ancestors of a path and the path itself, starting with "/". */
export function wayTo(path) {
  const names = path.split("/").filter(Boolean);
  return ["/", ...names.map((_, at) => `/${names.slice(0, at + 1).join("/")}`)];
}

/** Normalise a typed path: a leading slash, and no trailing one. */
export const typed = (text) => `/${text.trim().split("/").filter(Boolean).join("/")}`;

/** A path as it appears in the page's URL after `#tree`. */
export const asAddress = (path) => path.split("/").map(encodeURIComponent).join("/");

/** Parse the path from a URL fragment; null if it is missing or malformed. */
export function ofAddress(text) {
  if (!text) return null;
  try {
    return `/${decodeURIComponent(text).split("/").filter(Boolean).join("/")}`;
  } catch {
    return null; // "%" and no digits
  }
}

const SEQUENCE_DIGITS = 10;
const HEAD_MIN = 6; // a shorter common beginning is not worth an ellipsis

/**
 * Split a name into the beginning that it shares with one of `neighbours`, and the rest, which tells them apart. A
 * number that differs belongs to the rest, without its leading zeros, and no character is cut from its accent.
 */
export function splitAtDifference(name, neighbours) {
  let at = Math.min(name.length - 1, Math.max(0, ...neighbours.map((other) => commonLength(name, other))));
  let digits = at;
  while (digits > 0 && /\d/.test(name[digits - 1])) digits--;
  while (digits < at && name[digits] === "0") digits++;
  if (at - digits < SEQUENCE_DIGITS) at = digits;
  while (at > 0 && /^[\p{M}\p{Cs}]/u.test(name.slice(at, at + 2))) at--;
  return at < HEAD_MIN ? ["", name] : [name.slice(0, at), name.slice(at)];
}

function commonLength(one, other) {
  let length = 0;
  while (length < one.length && one[length] === other[length]) length++;
  return length;
}

// Characters that are invisible, or change the text direction; a blank is visible between other letters.
const UNSEEN = /[\p{C}\p{Default_Ignorable_Code_Point}\u2800]|(?! )\p{Z}|(?<=^|[ /]) | (?=$|[ /])/gu;

/** Escape the invisible characters of a name, such as line breaks and direction marks, as their codes. */
export const visible = (name) => name.replace(UNSEEN, (letter) => `⟨${letter.codePointAt(0).toString(16).padStart(4, "0")}⟩`);
