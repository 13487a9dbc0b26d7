// A dialog that previews an operation, then runs it, and can cancel it.
import { button, el } from "./dom.js";
import { asSentence } from "./write_log.js";

const LISTED = 5; // lines
const TYPING_MS = 300;

export const znodes = (count) => `${count.toLocaleString("en")} ${count === 1 ? "znode" : "znodes"}`;

/** @typedef {{signal: AbortSignal, say: (text: string) => void}} Progress */

/**
 * A button of the dialog. `run` does the work, and returns a remark on its result. If the action writes, `subject`
 * names it in the write log.
 * @typedef {{label: string, look?: string, subject?: string, run: (progress: Progress) => Promise<string | void>}} Action
 */

/** @typedef {{said: string, lines?: string[], total?: number, actions: Action[]}} Preview `lines` may be the first of `total`. */

/**
 * Open the dialog. `prepare` returns the preview, and is called again when one of `fields` changes.
 * @param {{title: string, fields?: HTMLElement[], prepare: (progress: Progress) => Promise<Preview>}} plan
 * @param {import("./write_log.js").WriteLog} writes
 */
export function openPlan({ title, fields = [], prepare }, writes) {
  new PlanDialog(title, fields, prepare, writes).open();
}

class PlanDialog {
  #prepare;
  #writes;
  #dialog;
  #form;
  #said = el("p", { role: "status" });
  #lines = el("ul", { class: "mono examples" });
  #actions = el("span", { class: "row" });
  #close = button("Cancel", () => { if (!this.#interrupt()) this.#dialog.close(); });
  #stop = new AbortController();
  #isRunning = false;
  #typing = null;

  constructor(title, fields, prepare, writes) {
    this.#prepare = prepare;
    this.#writes = writes;
    this.#form = el("fieldset", { class: "plan-fields", hidden: !fields.length }, fields);
    this.#dialog = el("dialog", { "aria-labelledby": "plan-title", class: "plan" }, el("h2", { id: "plan-title", class: "path" }, title),
      this.#form, this.#said, this.#lines, el("div", { class: "row" }, el("span", { class: "grow" }), this.#close, this.#actions));
    this.#form.addEventListener("input", () => {
      this.#reset();
      this.#typing = setTimeout(() => this.#preview(), TYPING_MS);
    });
    this.#dialog.addEventListener("cancel", (event) => { if (this.#interrupt()) event.preventDefault(); });
    this.#dialog.addEventListener("close", () => {
      this.#reset();
      this.#dialog.remove();
    });
  }

  open() {
    document.body.append(this.#dialog);
    this.#dialog.showModal();
    this.#preview();
  }

  /** Stop a running action. Returns false if there is none to stop. */
  #interrupt() {
    if (!this.#isRunning || this.#stop.signal.aborted) return false;
    this.#stop.abort();
    this.#close.textContent = "Close";
    return true;
  }

  /** Cancel the current work, and remove its result. Returns the progress of the next work. */
  #reset() {
    clearTimeout(this.#typing);
    this.#stop.abort();
    const stop = this.#stop = new AbortController();
    for (const part of [this.#actions, this.#lines]) part.replaceChildren();
    this.#said.classList.remove("problem");
    return { signal: stop.signal, say: (text) => { if (stop === this.#stop) this.#said.textContent = text; } };
  }

  async #preview() {
    const progress = this.#reset();
    progress.say("Checking…");
    try {
      const { said, lines = [], total = lines.length, actions } = await this.#prepare(progress);
      if (progress.signal.aborted) return;
      progress.say(said);
      this.#lines.append(...lines.slice(0, LISTED).map((line) => el("li", {}, line)));
      if (total > LISTED) this.#lines.append(el("li", { class: "dim" }, `and ${(total - LISTED).toLocaleString("en")} more`));
      this.#actions.append(...actions.map((action) => button(action.label, () => this.#run(action), { class: action.look ?? "main" })));
    } catch (error) {
      if (!progress.signal.aborted) this.#fail(error);
    }
  }

  async #run({ subject, run }) {
    const { signal, say } = this.#reset();
    this.#isRunning = this.#form.disabled = true;
    this.#close.textContent = "Stop";
    const write = (log) => run({ signal, say: (text) => [say, log].forEach((show) => show(text)) });
    const failure = await (subject ? this.#writes.record(subject, write) : run({ signal, say }).then(() => null, (error) => error));
    this.#isRunning = this.#form.disabled = false;
    this.#close.textContent = "Close";
    if (!failure) return this.#dialog.close();
    this.#fail(failure);
    this.#actions.append(button("Check again", () => this.#preview()));
  }

  #fail(error) {
    this.#said.classList.add("problem");
    this.#said.textContent = asSentence(error.message);
  }
}

/** A choice of ACLs, which has no default, and is hidden until it is needed. `choices` maps each value to its label. */
export class AclQuestion {
  constructor(choices) {
    const option = ([value, label]) => el("label", {}, el("input", { type: "radio", name: "acls", value }), label);
    this.root = el("div", { class: "acl-question", role: "radiogroup", "aria-label": "ACLs", hidden: true }, Object.entries(choices).map(option));
  }

  /** The chosen value, or null. */
  get choice() {
    return this.root.querySelector(":checked")?.getAttribute("value") ?? null;
  }

  /**
   * Show the question, and return the preview that explains it.
   * @returns {Preview}
   */
  ask(problem) {
    this.root.hidden = false;
    return { said: `${asSentence(problem)} Choose the ACLs above.`, actions: [] };
  }

  /** Like `ask` for the peer's error that a plan needs a choice. Any other error is thrown again. */
  askIfNeeded(error) {
    if (!error.needsAclChoice) throw error;
    return this.ask(error.message);
  }
}
