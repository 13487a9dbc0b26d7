// The editor of one znode's value or ACL. Only a successful read creates one, and its Save action can reach no other
// znode: it writes to the path, czxid and version that were read. Typed work is discarded only at the user's request.
import { isDisconnected, NO_NODE } from "../net/session.js";
import { isSame } from "../model/bytes.js";
import { visible } from "../model/paths.js";
import { button, el } from "./dom.js";
import { FINDING_OUT } from "./write_log.js";

/** @typedef {import("../net/writes.js").Base} Base */

/**
 * The input fields of an editor.
 * @typedef {object} Form
 * @property {HTMLElement} root
 * @property {string} noun "value" or "ACL"
 * @property {(content: any) => void} show
 * @property {(content: any) => HTMLElement} preview a read-only view of another client's content
 * @property {(content: any) => void} [recreate] offers to create the deleted znode again, with this content
 * @property {() => ?Uint8Array} snapshot the input in a comparable form; null while it is invalid
 * @property {(content: any) => Uint8Array} snapshotOf the snapshot that the fields would have after `show(content)`
 * @property {() => Promise<any>} content the content that the input stands for; it rejects if that must not be saved
 * @property {(session: any, base: Base, content: any, onLost: () => void) => Promise<import("../net/writes.js").Reply>} write
 */

export class ZnodeEditor {
  #form;
  #context;
  /** @type {Base} */
  #base;
  #clean; // the form's snapshot without edits
  #isSaving = false;
  #notice = el("div");
  #noticeKey = ""; // identifies the state of the znode that the notice describes

  /**
   * @param {Base} read
   * @param {(onInput: () => void) => Form} createForm
   * @param {import("./tree_browser.js").TreeContext} context
   */
  constructor(read, createForm, context) {
    this.#context = context;
    this.#form = createForm(() => this.#updateButton());
    this.saveButton = button("", () => this.save());
    this.root = el("div", {}, this.#form.root, this.#notice);
    this.#adopt(read);
  }

  /** The state of the znode that the input is based on. */
  get base() {
    return this.#base;
  }

  /** Whether the user has input that is not known to be saved. */
  get hasUnsaved() {
    return this.#isSaving || !this.#shows(this.#clean);
  }

  /** Take a newer read of the znode. It replaces the input only if that has no edits. */
  observe(/** @type {Base} */ read) {
    if (this.#isSaving) return; // Every save ends with a new read.
    if (!this.hasUnsaved || this.#shows(this.#form.snapshotOf(read.content))) return this.#adopt(read);
    const isRecreated = read.czxid !== this.#base.czxid;
    if (!isRecreated && read.version === this.#base.version) return this.#clearNotice();
    const text = isRecreated ? "This znode was deleted and created again meanwhile." : `Another client has changed this ${this.#form.noun} meanwhile.`;
    const buttons = [button("Discard mine", () => this.#adopt(read)), button("Save mine over it", () => this.#saveOver(read))];
    this.#warn(`${read.czxid} ${read.version}`, text, buttons, () => el("div", { class: "theirs" }, this.#form.preview(read.content)));
  }

  /** Take the error of a newer read. Returns whether the editor stays, because it has edits or the error is temporary. */
  observeFailure(error) {
    if (this.#isSaving || isDisconnected(error)) return true;
    if (!this.hasUnsaved) return false;
    const cause = error.code === NO_NODE ? "This znode is deleted." : `This znode cannot be read any more (${error.message}).`;
    const buttons = [button("Discard it", () => this.discard())];
    if (error.code === NO_NODE && this.#form.recreate) buttons.push(button("Create it again…", () => this.#recreate()));
    this.#warn(cause, `${cause} Your unsaved ${this.#form.noun} is kept here.`, buttons);
    return true;
  }

  /** Put `content` into the fields, without saving it. */
  propose(content) {
    this.#form.show(content);
    this.#updateButton();
  }

  /** Whether the input may be replaced; asks the user if it has edits. */
  mayDiscard() {
    return !this.hasUnsaved || confirm(`Your changes to ${visible(this.#base.path)} are not saved. Discard them?`);
  }

  /** Drop the edits, and read the znode again. */
  discard() {
    this.#adopt(this.#base);
    this.#context.changed(this.#base.path);
  }

  /** Write the input, unless it is unchanged, invalid, or being written already. */
  save() {
    return this.#saveOver(this.#base);
  }

  async #saveOver(/** @type {Base} */ base) {
    const { session, writes, follower, changed } = this.#context;
    const [form, snapshot, name] = [this.#form, this.#form.snapshot(), visible(base.path)];
    if (this.#isSaving || !snapshot || !this.hasUnsaved) return;
    this.#isSaving = true;
    this.#updateButton();
    await writes.record(`the ${form.noun} of ${name}`, async (say) => {
      const content = await form.content();
      const { zxid, stat, sent_ms } = await form.write(session, base, content, () => say(FINDING_OUT));
      const czxid = stat?.czxid ?? base.czxid;
      this.#base = Object.freeze({ path: base.path, czxid, version: base.version + 1, content });
      this.#clean = snapshot;
      this.#clearNotice();
      if (zxid) follower.follow(name, zxid, sent_ms, Date.now());
      if (czxid !== base.czxid) return `Another client had just created this znode again. The History tab has the ${form.noun} that was replaced`;
    });
    this.#isSaving = false;
    this.#updateButton();
    changed(base.path);
  }

  async #recreate() {
    if (this.#form.snapshot()) this.#form.recreate(await this.#form.content());
  }

  #adopt(/** @type {Base} */ read) {
    if (!this.#base || !this.#shows(this.#form.snapshotOf(read.content))) this.#form.show(read.content);
    this.#base = read;
    this.#clean = this.#form.snapshot();
    this.#clearNotice();
    this.#updateButton();
  }

  #shows(snapshot) {
    const shown = this.#form.snapshot();
    return shown !== null && isSame(shown, snapshot);
  }

  /** Show a notice, unless it is shown already: the user may be reading its details, or about to click a button. */
  #warn(key, text, buttons, createDetails = () => el("div")) {
    if (key === this.#noticeKey) return;
    this.#noticeKey = key;
    this.#notice.replaceChildren(el("p", { class: "problem row", role: "alert" }, text, buttons), createDetails());
  }

  #clearNotice() {
    this.#noticeKey = "";
    this.#notice.replaceChildren();
  }

  #updateButton() {
    this.saveButton.disabled = this.#isSaving || !this.hasUnsaved || this.#form.snapshot() === null;
    this.saveButton.textContent = `Save ${this.#form.noun}`;
  }
}
