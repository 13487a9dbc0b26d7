// The virtualized list of znodes: only the visible rows are in the DOM.
import { el } from "./dom.js";
import { NO_NODE, NO_PERMISSION, isDisconnected } from "../net/session.js";
import { Branches } from "../model/branches.js";
import { nameOf, parentOf, splitAtDifferences, visible, wayTo } from "../model/paths.js";

const ROW = 24; // pixels, as in tree.css
const MORE = 8; // rows above and below those that can be seen
const ASK_MS = 80; // debounce time after scrolling, before the visible rows' stats are fetched
const AGAIN_MS = 500; // minimum interval between two refreshes of a node's children
const LETTERS_MS = 700; // keys pressed within this time form one type-ahead word

/** The spans of a name. Each part but the last may shrink to the characters that tell the name apart, and an ellipsis. */
function nameSpans(parts) {
  const widths = parts.slice(0, -1).map(({ text, keep }) => Math.min(text.length, keep + 1));
  return parts.map(({ text }, at) => {
    const span = el("span", {}, text);
    if (at < widths.length) span.style.minWidth = `${widths[at]}ch`;
    else if (at) Object.assign(span.style, { flex: "none", maxWidth: `calc(100% - ${widths.reduce((sum, each) => sum + each)}ch)` });
    return span;
  });
}

export class BranchList {
  root = el("div", { role: "tree", "aria-label": "Znodes", class: "znodes", tabindex: 0 });
  #branches = new Branches();
  #space = el("div", { class: "space" });
  #session;
  #chosen;
  #tell;
  #current = "/";
  #denied = new Set(); // the paths whose children the user may not list
  #asking = null;
  #due = new Map(); // path -> the timer that refreshes its children
  #letters = { word: "", at: 0 };

  /** `session` gives the session; `chosen(path)` receives the selection, `tell(text)` errors. */
  constructor(session, chosen, tell) {
    this.#session = session;
    this.#chosen = chosen;
    this.#tell = tell;
    this.root.append(this.#space);
    this.root.addEventListener("scroll", () => this.#draw());
    this.root.addEventListener("keydown", (event) => this.#pressed(event));
    this.root.addEventListener("click", ({ target }) => {
      const row = target.closest("[data-path]");
      if (!row) return;
      const { path } = row.dataset;
      if (target.closest(".twig")) this.#toggle(path);
      else this.choose(path, !this.#branches.isOpen(path) || path === "/" || path !== this.#current);
    });
    new ResizeObserver(() => this.#draw()).observe(this.root);
  }

  /** Choose a node and open it, or close it. */
  choose(path, open = true) {
    this.#current = path;
    this.#chosen(path);
    this.#toggle(path, open);
  }

  /** Expand all ancestors of a node, and select it. */
  async reveal(path) {
    this.#current = path;
    this.#chosen(path);
    for (const above of wayTo(parentOf(path))) {
      this.#branches.open(above, true);
      await this.#load(above);
    }
    if (path !== this.#current) return;
    this.#toggle(path, true);
    this.#into(this.#branches.indexOf(path));
  }

  /** Whether the user may not list the children of a node. */
  isDenied(path) {
    return this.#denied.has(path);
  }

  /** Refresh the children of every visible expanded node. */
  refresh() {
    for (const path of this.#branches.opened) this.#load(path);
  }

  /** Schedule a rate-limited refresh of a node whose children may have changed. */
  changed(path) {
    if (!this.#branches.isOpen(path) || this.#due.has(path)) return;
    this.#due.set(path, setTimeout(() => {
      this.#due.delete(path);
      this.#load(path);
    }, AGAIN_MS));
  }

  /** Refresh the children of a node immediately. */
  again(path) {
    return this.#load(path);
  }

  #toggle(path, open = !this.#branches.isOpen(path)) {
    this.#branches.open(path, open);
    this.#draw();
    if (open) this.#load(path);
  }

  async #load(path) {
    try {
      const { children, stat } = await this.#session().getChildren(path, true);
      this.#branches.set(path, children);
      this.#branches.know(path, stat);
      this.#denied.delete(path);
    } catch (error) {
      if (error.code === NO_PERMISSION) this.#denied.add(path);
      if (error.code === NO_NODE || error.code === NO_PERMISSION) this.#branches.set(path, null);
      else if (!isDisconnected(error)) this.#tell(`${visible(path)}: ${error.message}`);
    }
    this.#draw();
  }

  #draw() {
    const { rows } = this.#branches;
    const { scrollTop, clientHeight } = this.root;
    const first = Math.max(0, Math.floor(scrollTop / ROW) - MORE);
    const seen = rows.slice(first, Math.ceil((scrollTop + clientHeight) / ROW) + MORE);
    this.#space.style.height = `${rows.length * ROW}px`;
    this.#space.replaceChildren(...seen.map((row, index) => this.#row(row, first + index)));
    const at = this.#branches.indexOf(this.#current);
    if (at >= first && at < first + seen.length) this.root.setAttribute("aria-activedescendant", `znode-${at}`);
    else this.root.removeAttribute("aria-activedescendant");
    clearTimeout(this.#asking);
    this.#asking = setTimeout(() => this.#count(seen), ASK_MS);
  }

  #row({ path, depth, at, of }, index) {
    const count = this.#branches.count(path);
    const open = this.#branches.isOpen(path) && count !== 0;
    const leaf = count === 0;
    const name = visible(nameOf(path));
    const parts = splitAtDifferences(name, this.#branches.neighbours({ path, depth, at }).map(visible));
    const row = el("div", {
      role: "treeitem", id: `znode-${index}`, class: `label${leaf ? " leaf" : ""}`, "data-path": path, title: name,
      "aria-level": depth + 1, "aria-posinset": at, "aria-setsize": of, "aria-expanded": leaf ? null : String(open),
      "aria-current": path === this.#current ? "true" : null, "aria-selected": String(path === this.#current),
    }, el("span", { class: "twig", "aria-hidden": "true" }, leaf ? "·" : open ? "▾" : "▸"),
    el("bdi", { class: "name" }, nameSpans(parts)),
    this.#denied.has(path) ? el("span", { class: "count dim" }, "no access") : null,
    count ? el("span", { class: "count dim" }, count.toLocaleString("en")) : null,
    this.#branches.isEphemeral(path) ? el("abbr", { class: "count dim", title: "ephemeral: deleted when its client's session ends" }, "eph.") : null);
    row.style.top = `${index * ROW}px`;
    row.style.paddingLeft = `${4 + depth * 14}px`;
    return row;
  }

  /** Fetch the missing stats of visible rows, so that leaves are drawn as leaves. */
  async #count(seen) {
    const session = this.#session();
    const unknown = seen.filter(({ path }) => this.#branches.count(path) === undefined);
    if (!unknown.length || session?.state !== "connected") return;
    await Promise.all(unknown.map(async ({ path }) => {
      const { stat } = await session.exists(path).catch(() => ({ stat: null }));
      if (stat) this.#branches.know(path, stat);
    }));
    if (unknown.some(({ path }) => this.#branches.count(path) !== undefined)) this.#draw();
  }

  #into(at) {
    if (at < 0) return;
    const { scrollTop, clientHeight } = this.root;
    if (at * ROW < scrollTop) this.root.scrollTop = at * ROW;
    else if ((at + 1) * ROW > scrollTop + clientHeight) this.root.scrollTop = (at + 1) * ROW - clientHeight;
    this.#draw();
  }

  #move(at) {
    const { rows } = this.#branches;
    const next = Math.max(0, Math.min(rows.length - 1, at));
    this.#current = rows[next].path;
    this.#into(next);
  }

  /** Standard tree keyboard navigation, with type-ahead. */
  #pressed(event) {
    const at = Math.max(0, this.#branches.indexOf(this.#current));
    const page = Math.max(1, Math.floor(this.root.clientHeight / ROW) - 1);
    const isOpen = this.#branches.isOpen(this.#current) && this.#branches.count(this.#current) !== 0;
    const acts = {
      ArrowDown: () => this.#move(at + 1),
      ArrowUp: () => this.#move(at - 1),
      PageDown: () => this.#move(at + page),
      PageUp: () => this.#move(at - page),
      Home: () => this.#move(0),
      End: () => this.#move(Infinity),
      ArrowRight: () => (isOpen ? this.#move(at + 1) : this.#toggle(this.#current, true)),
      ArrowLeft: () => (isOpen && at ? this.#toggle(this.#current, false) : this.#move(this.#branches.above(at))),
      Enter: () => this.choose(this.#current),
      " ": () => this.choose(this.#current),
    };
    if (event.ctrlKey || event.metaKey || event.altKey) return;
    if (acts[event.key]) acts[event.key]();
    else if (event.key.length === 1) this.#typed(event.key.toLowerCase(), at);
    else return;
    event.preventDefault();
  }

  #typed(letter, at) {
    const now = performance.now();
    const word = now - this.#letters.at < LETTERS_MS ? this.#letters.word + letter : letter;
    this.#letters = { word, at: now };
    const found = this.#branches.startingWith(word, word.length > 1 ? at : at + 1);
    if (found >= 0) this.#move(found);
  }
}
