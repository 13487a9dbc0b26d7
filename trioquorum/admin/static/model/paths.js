// Paths of znodes, and how their names are shown whatever is in them. Pure.

export const joined = (parent, name) => (parent === "/" ? `/${name}` : `${parent}/${name}`);
/** The path of `part`, a path below some top ("" is the top itself), below another one. */
export const placed = (top, part) => (top === "/" ? part || "/" : top + part);
export const parentOf = (path) => path.slice(0, path.lastIndexOf("/")) || "/";
export const nameOf = (path) => path.slice(path.lastIndexOf("/") + 1) || "/";

/** Every node on the way to a path, "/" first and the path itself last. */
export function wayTo(path) {
  const names = path.split("/").filter(Boolean);
  return ["/", ...names.map((_, at) => `/${names.slice(0, at + 1).join("/")}`)];
}

/** Normalise a typed path: a leading slash, and no trailing one. */
export const typed = (text) => `/${text.trim().split("/").filter(Boolean).join("/")}`;

/** A path as it appears in the page's URL after `#tree`. */
export const asAddress = (path) => path.split("/").map(encodeURIComponent).join("/");

/** The path of an address, however it was written; null without one. */
export function ofAddress(text) {
  if (!text) return null;
  try {
    return `/${decodeURIComponent(text).split("/").filter(Boolean).join("/")}`;
  } catch {
    return null; // "%" and no digits
  }
}

// Characters that are invisible, or change the text direction; a blank is visible between other letters.
const UNSEEN = /[\p{C}\p{Default_Ignorable_Code_Point}\u2800]|(?! )\p{Z}|(?<=^|[ /]) | (?=$|[ /])/gu;

/** A name in which everything can be seen: a line end or a change of direction is written as its code. */
export const visible = (name) => name.replace(UNSEEN, (letter) => `⟨${letter.codePointAt(0).toString(16).padStart(4, "0")}⟩`);
