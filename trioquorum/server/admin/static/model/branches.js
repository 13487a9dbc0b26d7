// The rows of the tree browser: the children of every expanded znode, in order. Pure.
import { commonLength, joined, nameOf, parentOf } from "./paths.js";

/** @typedef {{path: string, depth: number, at: number, of: number}} Row `at` and `of`: its position among its siblings */

export class Branches {
  #children = new Map(); // path -> child names, for the nodes whose children were fetched
  #counts = new Map(); // path -> how many children it has, if known
  #ephemerals = new Set();
  #open = new Set(["/"]);
  #rows = null;

  isOpen(path) {
    return this.#open.has(path);
  }

  /** The expanded nodes whose children are currently listed. */
  get opened() {
    return this.rows.map(({ path }) => path).filter((path) => this.#open.has(path));
  }

  open(path, on) {
    if (on) this.#open.add(path);
    else this.#open.delete(path);
    this.#rows = null;
  }

  /** Set the children of a node; null means that it was deleted. */
  set(path, names) {
    if (names) {
      this.#children.set(path, names.sort());
      this.#counts.set(path, names.length);
    } else {
      this.#children.delete(path);
      this.#open.delete(path);
    }
    this.#rows = null;
  }

  /** Record the stat of a node. */
  know(path, { numChildren, ephemeralOwner }) {
    this.#counts.set(path, numChildren);
    if (ephemeralOwner) this.#ephemerals.add(path);
    else this.#ephemerals.delete(path);
  }

  isEphemeral(path) {
    return this.#ephemerals.has(path);
  }

  /** How many children a node has; undefined until it was requested. */
  count(path) {
    return this.#counts.get(path);
  }

  /** The listed rows, from top to bottom. */
  get rows() {
    if (!this.#rows) {
      this.#rows = [{ path: "/", depth: 0, at: 1, of: 1 }];
      this.#add("/", 1);
    }
    return this.#rows;
  }

  #add(parent, depth) {
    const names = this.#open.has(parent) ? this.#children.get(parent) ?? [] : [];
    names.forEach((name, at) => {
      const path = joined(parent, name);
      this.#rows.push({ path, depth, at: at + 1, of: names.length });
      if (this.#open.has(path)) this.#add(path, depth + 1);
    });
  }

  /** One sibling of a row for each position at which some sibling's name begins to differ from the row's own. */
  neighbours({ path, depth, at }) {
    const names = depth ? this.#children.get(parentOf(path)) : [];
    const own = names[at - 1];
    const found = [];
    for (const [step, end] of [[-1, -1], [1, names.length]]) {
      for (let near = at - 1 + step; names[near] !== undefined; ) {
        found.push(names[near]);
        // The names are sorted, so those that share as much with the row's own are adjacent. Bisect to skip them.
        const shared = own.slice(0, commonLength(own, names[near]));
        let far = end;
        while (Math.abs(far - near) > 1) {
          const middle = (near + far) >> 1;
          if (names[middle].startsWith(shared)) near = middle;
          else far = middle;
        }
        near = far;
      }
    }
    return found;
  }

  /** The row index of a path, or -1 if it is not listed. */
  indexOf(path) {
    return this.rows.findIndex((row) => row.path === path);
  }

  /** Type-ahead: the next row that begins with the typed letters, wrapping around at the end. */
  startingWith(letters, from) {
    const { rows } = this;
    for (let step = 0; step < rows.length; step++) {
      const at = (from + step) % rows.length;
      if (nameOf(rows[at].path).toLowerCase().startsWith(letters)) return at;
    }
    return -1;
  }

  /** The row index of a row's parent. */
  above(at) {
    return at > 0 ? this.indexOf(parentOf(this.rows[at].path)) : 0;
  }
}
