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
const KEPT = 3; // characters
const HEAD_MIN = 6; // a shorter common beginning is not worth an ellipsis

/**
 * Split a name wherever it begins to differ from one of `siblings`, so that a shortened name can keep each difference.
 * The first `keep` characters of each part must stay visible.
 * @returns {{text: string, keep: number}[]}
 */
export function splitAtDifferences(name, siblings) {
  const all = [...new Set(siblings.map((other) => differenceAt(name, other)))].sort((a, b) => a - b);
  const parts = [{ start: 0, keep: KEPT }];
  for (const at of all.filter((each, index) => index === all.length - 1 || !/^0+$/.test(name.slice(each, all[index + 1])))) {
    const last = parts.at(-1);
    if (at - last.start < HEAD_MIN) last.keep = at - last.start + KEPT;
    else parts.push({ start: at, keep: KEPT });
  }
  return parts.map(({ start, keep }, index) => ({ text: name.slice(start, parts[index + 1]?.start), keep }));
}

/** The start of the difference. A number belongs to it, without its leading zeros, and no character is cut from its accent. */
function differenceAt(name, other) {
  let at = Math.min(name.length - 1, commonLength(name, other));
  let digits = at;
  while (digits > 0 && /\d/.test(name[digits - 1])) digits--;
  while (digits < at && name[digits] === "0") digits++;
  if (at - digits < SEQUENCE_DIGITS) at = digits;
  while (at > 0 && /^[\p{M}\p{Cs}]/u.test(name.slice(at, at + 2))) at--;
  return at;
}

/** The length of the beginning that two names share. */
export function commonLength(one, other) {
  let length = 0;
  while (length < one.length && one[length] === other[length]) length++;
  return length;
}

// Characters that are invisible, or change the text direction; a blank is visible between other letters.
const UNSEEN = /[\p{C}\p{Default_Ignorable_Code_Point}\u2800]|(?! )\p{Z}|(?<=^|[ /]) | (?=$|[ /])/gu;

/** Escape the invisible characters of a name, such as line breaks and direction marks, as their codes. */
export const visible = (name) => name.replace(UNSEEN, (letter) => `⟨${letter.codePointAt(0).toString(16).padStart(4, "0")}⟩`);
