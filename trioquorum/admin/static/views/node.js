// The view of one znode: tabs for its data, ACL, metadata and history.
import { EVENTS } from "../net/session.js";
import { runBulk } from "../net/bulk.js";
import { dateText } from "../model/words.js";
import { sessionText, zxidParts, zxidText } from "../model/state.js";
import { encoded } from "../model/bytes.js";
import { joined, nameOf, parentOf, visible } from "../model/paths.js";
import { aclEditor, letsChange, OPEN_ACL, OWN_ACL } from "./acl.js";
import { button, clock, download, el } from "./dom.js";
import { PastTree, PastView } from "./past.js";
import { removed } from "./removal.js";
import { askAcl, subtreeButtons } from "./subtree.js";
import { TabList } from "./tab_list.js";
import { ValueEditor } from "./value.js";

const NEWS_MAX = 50;
const DELETED = 2; // the type of an event
const NO_NODE = -101;
const OTHER_VERSION = -103;
const TABS = { data: "Data", acl: "ACL", metadata: "Metadata", history: "History", subtree: "Subtree history" };
const LOCKED_OUT = "You may lock yourself out: no entry grants the admin permission to everyone or to one of your logins. Save this ACL?";

export class NodeView {
  session = null;
  #root;
  #follower;
  #tell;
  #digest;
  #path = null;
  #version = 0; // of the data that is shown
  #watching = new Set();
  #drafts = new Map(); // path -> {bytes, version}
  #typed = new Map(); // path -> its parts, while something is typed in them
  #parts = null;
  #past;
  #pastTree;
  #tabs;
  #name = el("h2", { class: "mono path" });
  #notice = el("p", { class: "problem", role: "alert", hidden: true });
  #editor = new ValueEditor(() => this.#changed());
  #save = button("Save value", () => this.#keep(), { class: "main" });

  /**
   * `tell`: {toast(text), changed(path): its children may have changed, gone(path)}; `digest`: how passwords are hashed;
   * `ask` runs history queries, and `options()` are the command-line options that name this ensemble.
   */
  constructor(root, follower, tell, digest, ask, options) {
    this.#past = new PastView(ask, (version) => this.#restore(version), options);
    this.#pastTree = new PastTree(ask, () => this.#path, options);
    this.#tabs = new TabList("znode", "Parts of the znode", TABS, (name) => {
      this.#past.root.open = name === "history";
      this.#pastTree.root.open = name === "subtree";
    });
    this.#tabs.panel("history").append(this.#past.root);
    this.#tabs.panel("subtree").append(this.#pastTree.root);
    this.#root = root;
    this.#follower = follower;
    this.#tell = tell;
    this.#digest = digest;
    root.append(el("p", { class: "dim" }, "Choose a znode."));
    root.addEventListener("keydown", (event) => {
      if (event.key !== "s" || !(event.ctrlKey || event.metaKey)) return;
      event.preventDefault();
      this.#keep();
    });
  }

  /** Show a znode, or why it is forbidden or missing. Unsaved edits are kept. */
  async show(path) {
    if (path !== this.#path) {
      this.#turnTo(path);
      this.#pastTree.begin();
    }
    const watch = this.#watching.has(path);
    const [data, acl] = await Promise.allSettled([this.session.getData(path, watch), this.session.getACL(path)]);
    if (watch) this.session.getChildren(path, true).catch(() => {});
    if (this.#path !== path) return;
    this.#place(path);
    if (data.status === "rejected") {
      this.#parts.data.replaceChildren(el("p", { class: "problem", role: "alert" },
        data.reason.code === NO_NODE ? `${visible(path)} is deleted, or never existed; the History tab shows which.` : data.reason.message));
      this.#parts.actions.replaceChildren();
      this.#parts.stat.replaceChildren(el("p", { class: "dim" }, data.reason.message));
    } else {
      this.#fill(path, data.value);
    }
    this.#parts.creation.hidden = data.reason?.code === NO_NODE;
    this.#guard(path, acl);
    this.#past.show(path);
  }

  /** Restore an earlier value of a znode, recreating the znode if it was deleted. Ephemerals are never touched. */
  async #restore(version) {
    const { path } = version;
    const { counts } = await runBulk(this.session, { do: "restore", path, go: true }, { upload: encoded(JSON.stringify(version)) });
    this.#tell.changed(parentOf(path));
    if (path === this.#path) await this.show(path);
    const outcome = counts.create ? "was created again, without any children that it had" : "was restored; its previous value remains in its history";
    this.#tell.toast(`${visible(path)} ${outcome}.`);
  }

  /** Lay out a node's view. Its elements persist while it is shown, so that an update does not discard typed input. */
  #place(path) {
    if (this.#parts?.path === path) return;
    if (this.#parts && isTypedIn(this.#parts)) this.#typed.set(this.#parts.path, this.#parts);
    const part = () => el("div");
    this.#parts = this.#typed.get(path) ??
      { path, version: null, data: part(), actions: part(), stat: part(), acl: part(), creation: this.#creation(path) };
    this.#typed.delete(path);
    const { data, actions, stat, acl, creation } = this.#parts;
    this.#name.replaceChildren(el("bdi", {}, visible(path)));
    this.#tabs.panel("data").replaceChildren(data, actions, this.#follower.root, creation);
    this.#tabs.panel("acl").replaceChildren(acl);
    this.#tabs.panel("metadata").replaceChildren(stat);
    if (!this.#root.contains(this.#name)) this.#root.replaceChildren(this.#name, this.#tabs.root);
    this.#follower.at(visible(path));
  }

  #guard(path, { status, value, reason }) {
    if (status === "rejected") {
      this.#parts.version = null;
      return this.#parts.acl.replaceChildren(el("p", { class: "dim" }, reason.message));
    }
    const { aversion } = value.stat;
    if (this.#parts.version === aversion) return;
    this.#parts.version = aversion;
    const save = async (wanted) => {
      const isSafe = await letsChange(wanted, this.session, this.#digest);
      if (isSafe || confirm(LOCKED_OUT)) await this.#write(path, () => this.session.setACL(path, wanted, aversion));
    };
    const saveAll = (wanted) => askAcl(this.session, path, wanted, this.#digest, this.#forSubtree);
    this.#parts.acl.replaceChildren(aclEditor(value.acl, save, this.#tell.toast, this.#digest, saveAll));
  }

  /** Unsaved edits of a node are restored when the user returns to it. */
  #turnTo(path) {
    const { dirty, bytes } = this.#editor;
    if (dirty && bytes) {
      this.#drafts.set(this.#path, { bytes, version: this.#version });
      this.#tell.toast(`Your changes to ${visible(this.#path)} are not saved yet; they are kept until you return.`);
    }
    this.#path = path;
    this.#editor.dirty = false;
    const draft = this.#drafts.get(path);
    if (!draft) return;
    this.#drafts.delete(path);
    this.#editor.put(draft.bytes);
    this.#version = draft.version;
  }

  /** Whether there is unsaved input for this or any other node. */
  get hasUnsaved() {
    return this.#editor.dirty || this.#drafts.size > 0 || this.#typed.size > 0 || (this.#parts !== null && isTypedIn(this.#parts));
  }

  /** Whether the current edits may be discarded; asks the user if there are any. */
  #mayDiscard() {
    return !this.#editor.dirty || confirm(`Your changes to ${visible(this.#path)} are not saved. Discard them?`);
  }

  /** Reload the current node. */
  again() {
    if (this.#path) this.show(this.#path);
  }

  /** A watch fired: report it, and set it again if it is still wanted. */
  fired({ type, path }, news) {
    if (this.#watching.has(path)) {
      const said = ` ${visible(path)} ${EVENTS[type] ?? `event ${type}`}`;
      news.prepend(el("li", {}, el("span", { class: "num dim mono" }, clock(Date.now())), said));
      while (news.children.length > NEWS_MAX) news.lastChild.remove();
    }
    if (type === DELETED) this.#watching.delete(path);
    if (path === this.#path) this.show(path);
    else if (this.#watching.has(path)) this.session.getData(path, true).catch(() => {});
  }

  #fill(path, { data, stat }) {
    if (!this.#editor.dirty) {
      this.#editor.show(data ?? new Uint8Array());
      this.#version = stat.version;
      this.#notice.hidden = true;
    } else if (stat.version !== this.#version) {
      this.#notice.replaceChildren("Another client has changed this meanwhile. ",
        button("Show theirs", () => this.#reloadValue()), " ", button("Save mine over it", () => this.#keep(stat.version)));
      this.#notice.hidden = false;
    }
    this.#changed();
    const watched = this.#watching.has(path);
    const watch = button(watched ? "Watched" : "Watch", () => {
      if (!this.#watching.delete(path)) this.#watching.add(path);
      this.show(path);
    }, { "aria-pressed": String(watched), title: "Report every change" });
    const remove = button("Delete…", () => this.#remove(path, stat), { disabled: path === "/" });
    const file = el("input", { type: "file", hidden: true, class: "upload", "aria-label": "File to load the data from" });
    file.addEventListener("change", () => this.#upload(file));
    if (!this.#parts.data.contains(this.#editor.root)) this.#parts.data.replaceChildren(this.#editor.root, this.#notice);
    this.#parts.actions.replaceChildren(el("div", { class: "row" }, this.#save, button("Reload", () => { if (this.#mayDiscard()) this.#reloadValue(); }), watch,
      button("Upload…", () => file.click(), { title: "Load the data from a file; it is not stored until you save" }), file,
      button("Download", () => download(nameOf(path).replace("/", "root"), [data ?? new Uint8Array()])), el("span", { class: "grow" }), remove),
      subtreeButtons(this.session, path, this.#forSubtree));
    this.#parts.stat.replaceChildren(statTable(stat));
  }

  /** The callbacks for subtree operations, which may also change the shown node. */
  get #forSubtree() {
    const changed = (path) => {
      this.#tell.changed(path);
      if (path === this.#path) this.show(path);
    };
    return { toast: this.#tell.toast, changed };
  }

  #changed() {
    this.#save.disabled = this.#editor.bytes === null;
    this.#save.textContent = this.#editor.dirty ? "Save value •" : "Save value";
  }

  #reloadValue() {
    this.#editor.dirty = false;
    this.again();
  }

  async #upload(file) {
    const [chosen] = file.files;
    const path = this.#path;
    file.value = "";
    if (!chosen || !this.#mayDiscard()) return;
    const bytes = new Uint8Array(await chosen.arrayBuffer());
    if (path !== this.#path) return;
    this.#editor.put(bytes);
    this.#changed();
  }

  async #keep(version = this.#version) {
    const { bytes } = this.#editor;
    const path = this.#path;
    if (bytes === null || path === null) return;
    await this.#write(path, async () => {
      const saved = await this.session.setData(path, bytes, version);
      this.#saved(path, bytes, saved.stat.version);
      return saved;
    });
  }

  /** Mark `bytes` as saved; edits made since they were sent remain unsaved. */
  #saved(path, bytes, version) {
    const draft = this.#drafts.get(path);
    if (draft?.bytes === bytes) this.#drafts.delete(path);
    else if (draft) draft.version = version;
    if (path !== this.#path) return;
    this.#version = version;
    this.#notice.hidden = true;
    if (this.#editor.bytes === bytes) this.#editor.dirty = false;
  }

  async #remove(path, stat) {
    if (!(await removed(this.session, path, stat, this.#tell.toast))) return;
    this.#editor.dirty = false;
    this.#parts = null;
    this.#tell.gone(path);
    await this.show(path);
  }

  #creation(path) {
    const name = el("input", { placeholder: "name", "aria-label": "Name of the child", size: 14, class: "child-name", required: true });
    const data = el("input", { placeholder: "data", "aria-label": "Data of the child", size: 14 });
    const kind = el("select", { "aria-label": "Kind of the child" }, ["persistent", "ephemeral", "sequential", "ephemeral, sequential"].map((text, flags) => el("option", { value: flags }, text)));
    const own = el("input", { type: "checkbox" });
    const form = el("form", { class: "row" }, name, data, kind, el("label", {}, own, " mine only"), el("button", {}, "Create"));
    form.addEventListener("submit", async (event) => {
      event.preventDefault();
      if (name.value.includes("/")) return this.#tell.toast(`"${name.value}" is not a valid name: it contains a "/". Create one node at a time.`);
      const acl = own.checked ? OWN_ACL : OPEN_ACL;
      const create = () => this.session.create(joined(path, name.value), encoded(data.value), Number(kind.value), acl);
      if (await this.#write(path, create)) form.reset();
    });
    return el("details", { class: "creation", open: true }, el("summary", {}, "New child"), form);
  }

  /** Perform a write and show its timeline; returns whether it succeeded. */
  async #write(path, call) {
    const sent_ms = Date.now();
    try {
      const { zxid } = await call();
      this.#follower.follow(visible(path), zxid, sent_ms, Date.now());
      this.#tell.changed(path);
      if (path === this.#path) await this.show(path);
      return true;
    } catch (error) {
      if (!("code" in error)) throw error;
      this.#tell.toast(`${visible(path)}: ${error.message}`);
      if (error.code === OTHER_VERSION) this.again();
      return false;
    }
  }
}

/** Whether any input field differs from its initial value. */
function isTypedIn({ acl, creation }) {
  const isOther = (field) => field.type === "checkbox" ? field.checked !== field.defaultChecked : field.value !== field.defaultValue;
  return [acl, creation].some((part) => [...part.querySelectorAll("input")].some(isOther));
}

function statTable(stat) {
  const zxid = (value) => el("span", { title: zxidParts(value) }, zxidText(value));
  const rows = {
    created: [zxid(stat.czxid), ` at ${dateText(stat.ctime)}`],
    changed: [zxid(stat.mzxid), ` at ${dateText(stat.mtime)}`],
    "children changed": [zxid(stat.pzxid)],
    "versions (data, children, ACL)": [`${stat.version}, ${stat.cversion}, ${stat.aversion}`],
    "size, children": [`${stat.dataLength} B, ${stat.numChildren}`],
    owner: [ownerOf(stat.ephemeralOwner)],
  };
  const cells = ([name, value]) => el("tr", {}, el("th", { scope: "row" }, name), el("td", { class: "num" }, value));
  return el("table", { class: "stat" }, Object.entries(rows).map(cells));
}

function ownerOf(owner) {
  return owner === 0n ? "none: it is not ephemeral" : el("a", { href: `#clients/${sessionText(owner)}`, title: "Show the client" }, `session ${sessionText(owner)}`);
}
