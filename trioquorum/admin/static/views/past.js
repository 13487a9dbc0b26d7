// The history of a znode next to its value, and a slider through the history of its subtree.
import { aclOf, dataOf } from "../net/past.js";
import { sizeText } from "../model/bytes.js";
import { visible } from "../model/paths.js";
import { count } from "../model/words.js";
import { button, el } from "./dom.js";
import { styled } from "./event_text.js";

const CHANGES = 200; // maximum changes shown per znode; older ones are available on the command line
const STEPS = 500; // of the slider
const ROWS = 400; // znodes of an old tree
const BRIEF = 80; // letters
const PAUSE_MS = 200; // debounce time of the slider: each query starts a process on the peer
const WORDS = { created: "created", changed: "changed", acl: "ACL changed", deleted: "deleted" };

const moment = (ms) => (ms === null ? "some time" : new Date(ms).toLocaleString());

/** Describe a change and, if known, its author. */
function headline({ time_ms, change, version, client, identities, session, zxid }) {
  const who = client || (session ? `session ${session}` : null);
  const by = who && identities ? `${who} as ${identities.join(", ")}` : who;
  const what = change === "changed" ? `version ${version}` : WORDS[change];
  return [el("span", { class: "num dim", title: `zxid ${zxid}` }, moment(time_ms)), ` ${what}`, by ? el("span", { class: "dim" }, ` by ${by}`) : null];
}

function difference(change) {
  const lines = change.diff?.filter((line) => !line.startsWith("@@")) ?? [];
  if (change.change === "acl") {
    const [old, now] = [change.acl_before ?? [], change.acl ?? []];
    lines.push(...old.filter((each) => !now.includes(each)).map((each) => `-${each}`), ...now.filter((each) => !old.includes(each)).map((each) => `+${each}`));
  }
  for (const [sign, data] of [["-", change.before_data], ["+", change.data]]) {
    if (data) lines.push(`${sign}${sizeText(data.bytes)}, SHA-256 ${data.sha256}`);
  }
  const kinds = { "-": "went", "+": "came" };
  return lines.length ? el("pre", { class: "difference" }, lines.map((line) => el("span", { class: kinds[line[0]] }, `${line}\n`))) : null;
}

export class PastView {
  #ask;
  #restore;
  #path = null;
  #asked = 0; // responses may arrive out of order; only the one to the last request is used
  #list = el("ol", { class: "changes" });
  #said = el("p", { class: "dim", role: "status" });

  /** `ask(question)` as `askPast`; `restore(path, bytes, acl)` puts a version back. */
  constructor(ask, restore) {
    styled("/views/past.css");
    this.#ask = ask;
    this.#restore = restore;
    this.root = el("details", { class: "past" }, el("summary", {}, "History"), this.#said, this.#list);
    this.root.addEventListener("toggle", () => this.#read());
  }

  /** Show the history of a znode, also of one that is gone. */
  show(path) {
    this.#path = path;
    this.#read();
  }

  async #read() {
    const path = this.#path;
    if (!this.root.open || path === null) return;
    const asked = ++this.#asked;
    this.#said.textContent = "The peer is searching its logs…";
    try {
      const { found, rest } = await this.#ask({ want: "changes", path, count: CHANGES });
      if (asked !== this.#asked) return;
      this.#list.replaceChildren(...found.map((change) => this.#entry(change)));
      this.#said.textContent = [...rest.notes, rest.left_out ? `Not shown: ${count(rest.left_out, "older change")}.` : "",
        rest.seen_from ? `The logs go back to ${moment(rest.seen_from.time_ms)}.` : ""].filter(Boolean).join(" ");
    } catch (error) {
      if (asked === this.#asked) this.#said.textContent = `No history: ${error.message}`;
    }
  }

  #entry(change) {
    const { path, zxid } = change;
    const back = change.change === "deleted" ? null : button("Restore this version", async () => {
      const { found: [node] } = await this.#ask({ want: "tree", path, at: zxid, depth: 0 });
      if (node) await this.#restore(path, dataOf(node), aclOf(node));
    }, { class: "small" });
    return el("li", { "data-zxid": zxid }, el("div", { class: "row" }, el("span", {}, headline(change)), el("span", { class: "grow" }), back), difference(change));
  }
}

/** A slider from change to change of everything below a znode, and the tree as it was then. */
export class PastTree {
  #ask;
  #chosen;
  #path = "/";
  #changes = [];
  #asked = 0; // as above
  #waiting = 0;
  #slider = el("input", { type: "range", min: 0, max: 0, value: 0, class: "time", "aria-label": "Moment" });
  #said = el("p", { role: "status", class: "moment" });
  #rows = el("ul", { class: "mono old-tree" });
  #hint = el("p", { class: "dim" });

  /** `chosen()` is the path whose past is wanted. */
  constructor(ask, chosen) {
    styled("/views/past.css");
    this.#ask = ask;
    this.#chosen = chosen;
    this.root = el("details", { class: "past-tree" }, el("summary", {}, "The tree in the past"), this.#slider, this.#said, this.#rows, this.#hint);
    this.root.addEventListener("toggle", () => this.begin());
    this.#slider.addEventListener("input", () => {
      this.#name();
      clearTimeout(this.#waiting);
      this.#waiting = setTimeout(() => this.#look(), PAUSE_MS);
    });
  }

  /** Load the changes of the selected subtree; the slider begins at the present. */
  async begin() {
    if (!this.root.open) return;
    const asked = ++this.#asked;
    this.#path = this.#chosen();
    this.#said.textContent = "The peer is searching its logs…";
    try {
      const { found } = await this.#ask({ want: "changes", path: this.#path, below: true, count: STEPS });
      if (asked !== this.#asked) return;
      this.#changes = found.reverse();
      this.#slider.max = Math.max(0, found.length - 1);
      this.#slider.value = this.#slider.max;
      this.#name();
      await this.#look();
    } catch (error) {
      if (asked === this.#asked) this.#said.textContent = `No history: ${error.message}`;
    }
  }

  #name() {
    const change = this.#changes[Number(this.#slider.value)];
    if (change) this.#said.replaceChildren(`${visible(change.path)}: `, ...headline(change).filter(Boolean));
    else this.#said.textContent = `Nothing below ${visible(this.#path)} changed since the logs begin.`;
  }

  async #look() {
    const change = this.#changes[Number(this.#slider.value)];
    if (!change) return;
    try {
      const { found } = await this.#ask({ want: "tree", path: this.#path, at: change.zxid });
      if (change !== this.#changes[Number(this.#slider.value)]) return; // moved on meanwhile
      this.#rows.replaceChildren(...found.slice(0, ROWS).map((node) => row(node, node.path === change.path)));
      const more = found.length > ROWS ? `Not shown: ${count(found.length - ROWS, "more znode")}. ` : "";
      this.#hint.textContent = `${more}To restore this state: trioquorum undo ${visible(this.#path)} --at ${change.zxid}`;
    } catch (error) {
      this.#said.textContent = `The tree at that time cannot be shown: ${error.message}`;
    }
  }
}

function row(node, changed) {
  const text = node.data_hex === undefined ? node.data ?? "" : count(node.data_hex.length / 2, "byte");
  return el("li", { class: changed ? "changed" : null }, visible(node.path), el("span", { class: "dim" }, ` ${text.length > BRIEF ? `${text.slice(0, BRIEF)}…` : text}`));
}
