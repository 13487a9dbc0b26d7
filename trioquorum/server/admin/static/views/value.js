// The data of a znode as text and as bytes side by side, either can be edited; JSON is shown with its lines indented.
// Long values are paged.
import { button, el } from "./dom.js";
import { asHex, asJson, asText, encoded, fromHex, lineEnd, partEnd, sizeText, spliced } from "../model/bytes.js";

const PART = 8 << 10; // bytes that are shown at a time: as many as are laid out without a pause
const JSON_SHOWN = 8 << 10; // letters
const JSON_AT_ONCE = 64 << 10; // bytes; longer values are read as JSON when they are shown, not at every key

export class ValueEditor {
  #bytes = new Uint8Array();
  #from = 0;
  #to = 0;
  #reading = null;
  #wrong = false; // the hexadecimal input is invalid
  #end = "\n"; // the line ending; "" if mixed
  #text = el("textarea", { class: "data", rows: 7, spellcheck: "false", "aria-label": "As text" });
  #hex = el("textarea", { class: "data-hex", rows: 7, spellcheck: "false", "aria-label": "As hexadecimal bytes" });
  #json = el("pre", { class: "data-json", tabindex: 0, "aria-label": "JSON, indented" });
  #jsonPane;
  #said = el("span", { class: "dim", role: "status" });
  #pages = el("span", { class: "row pages" });

  constructor(changed) {
    const edited = (take) => () => {
      take();
      changed();
    };
    this.#text.addEventListener("input", edited(() => this.#typed(this.#lines(this.#text.value), this.#text)));
    this.#hex.addEventListener("input", edited(() => this.#typed(fromHex(this.#hex.value), this.#hex)));
    const indent = button("Apply this indentation", edited(() => this.#indent()), { class: "small" });
    const pane = (name, ...inside) => el("label", { class: "pane" }, el("span", { class: "dim" }, name), ...inside);
    this.#jsonPane = el("div", { class: "pane" }, el("span", { class: "dim" }, "JSON ", indent), this.#json);
    this.root = el("div", { class: "value" },
      el("div", { class: "panes" }, pane("Text", this.#text), this.#jsonPane, pane("Bytes", this.#hex)),
      el("div", { class: "row" }, this.#said, this.#pages));
  }

  /** Show new data, starting at its first page. */
  show(bytes) {
    this.#bytes = bytes;
    this.#end = lineEnd(bytes);
    this.#part(0);
  }

  /** The whole current value; null while the hexadecimal input is invalid. */
  get bytes() {
    return this.#wrong ? null : this.#bytes;
  }

  /** Apply an edit in the text or the hexadecimal pane, and update the other pane. */
  #typed(part, by) {
    this.#wrong = part === null;
    by.setAttribute("aria-invalid", String(this.#wrong));
    if (this.#wrong) {
      this.#said.textContent = "Enter pairs of hexadecimal digits, like 0a ff.";
      return;
    }
    this.#bytes = spliced(this.#bytes, this.#from, this.#to, part);
    if (by === this.#hex) this.#end = lineEnd(this.#bytes);
    this.#to = this.#from + part.length;
    if (part.length > 2 * PART) this.#part(this.#from); // pasted: more than is shown at a time
    else this.#fill(by);
  }

  /** Encode the content of the text field, with the data's own line ending. */
  #lines(text) {
    return encoded(this.#end === "\r\n" ? text.replaceAll("\n", "\r\n") : text);
  }

  #indent() {
    const text = asJson(asText(this.#bytes) ?? "");
    if (text !== null) this.#bytes = this.#lines(text);
    this.#part(0);
  }

  #part(from) {
    this.#from = from;
    this.#to = partEnd(this.#bytes, from, PART);
    this.#wrong = false;
    this.#fill(null);
  }

  #fill(except) {
    const part = this.#bytes.subarray(this.#from, this.#to);
    const text = asText(part);
    if (except !== this.#text) this.#text.value = text ?? "";
    this.#text.readOnly = text === null || this.#end === "";
    this.#text.placeholder = text === null ? "This value is binary. Edit its bytes." : "";
    if (except !== this.#hex) this.#hex.value = asHex(part);
    for (const field of [this.#text, this.#hex]) field.removeAttribute("aria-invalid");
    this.#page();
    clearTimeout(this.#reading);
    if (this.#bytes.length < JSON_AT_ONCE) this.#readJson();
    else if (except === null) this.#reading = setTimeout(() => this.#readJson()); // in a turn of its own
  }

  #readJson() {
    const json = asJson(asText(this.#bytes) ?? "", JSON_SHOWN);
    this.#jsonPane.hidden = json === null;
    this.#json.textContent = json ?? "";
  }

  #page() {
    const { length } = this.#bytes;
    const whole = this.#from === 0 && this.#to === length;
    const shown = `bytes ${this.#from.toLocaleString("en")} to ${this.#to.toLocaleString("en")} of ${length.toLocaleString("en")}`;
    const ends = { "\r\n": "; lines end with CR LF", "": "; line endings are mixed: edit the bytes" }[this.#end] ?? "";
    const isText = this.#text.value !== "";
    this.#said.textContent = `${sizeText(length)}${whole ? "" : `; ${shown}`}${isText ? ends : ""}`;
    const to = (name, title, from, on) => button(name, () => this.#part(from), { "aria-label": title, title, disabled: !on });
    const last = this.#startOf(length - PART);
    this.#pages.replaceChildren(...(whole ? [] : [
      to("«", "First page", 0, this.#from > 0),
      to("‹", "Previous page", this.#startOf(this.#from - PART), this.#from > 0),
      to("›", "Next page", this.#to, this.#to < length),
      to("»", "Last page", last, this.#to < length),
    ]));
  }

  #startOf(from) {
    return from <= 0 ? 0 : partEnd(this.#bytes, 0, from);
  }
}
