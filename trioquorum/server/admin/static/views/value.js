// The data of a znode as text and as bytes, either of which can be edited; JSON is also shown with its lines indented.
// A field always holds the whole value, so that "select all", paste and the browser's search mean what they say. Laying
// out a large field is slow, so a large value is in only one field at a time.
import { button, el } from "./dom.js";
import { asHex, asJson, asText, encoded, fromHex, lineEnd, sizeText } from "../model/bytes.js";

const SMALL_BYTES_MAX = 16 << 10; // up to this size, all panes are updated at every key
const EDITABLE_BYTES_MAX = 8 << 20; // far above the servers' default limit; a larger file would freeze the page
const JSON_SHOWN = 8 << 10; // letters
const JSON_PAUSE_MS = 300;

const pane = (name, field) => el("label", { class: "pane" }, el("span", { class: "dim" }, name), field);

export class ValueEditor {
  #bytes = new Uint8Array();
  #reading = null;
  #wrong = false; // the hexadecimal input is invalid
  #end = "\n"; // the line ending; "" if mixed
  #text = el("textarea", { class: "data", rows: 7, spellcheck: "false", "aria-label": "As text" });
  #hex = el("textarea", { class: "data-hex", rows: 7, spellcheck: "false", "aria-label": "As hexadecimal bytes" });
  #active = this.#text; // the field that holds a large value
  #json = el("pre", { class: "data-json", tabindex: 0, "aria-label": "JSON, indented" });
  #jsonPane;
  #said = el("span", { class: "dim", role: "status" });
  #switch = button("", () => this.#fill(this.#active === this.#text ? this.#hex : this.#text), { class: "small" });

  constructor(changed) {
    const edited = (take) => () => {
      take();
      changed();
    };
    this.#text.addEventListener("input", edited(() => this.#typed(this.#lines(this.#text.value), this.#text)));
    this.#hex.addEventListener("input", edited(() => this.#typed(fromHex(this.#hex.value), this.#hex)));
    const indent = button("Apply this indentation", edited(() => this.#indent()), { class: "small" });
    this.#jsonPane = el("div", { class: "pane" }, el("span", { class: "dim" }, "JSON ", indent), this.#json);
    this.root = el("div", { class: "value" },
      el("div", { class: "panes" }, pane("Text", this.#text), this.#jsonPane, pane("Bytes", this.#hex)),
      el("div", { class: "row" }, this.#said, this.#switch));
  }

  /** Show new data. */
  show(bytes) {
    this.#bytes = bytes;
    this.#end = lineEnd(bytes);
    this.#fill(this.#text);
  }

  /** The current value; null while the hexadecimal input is invalid. */
  get bytes() {
    return this.#wrong ? null : this.#bytes;
  }

  /** Apply an edit in the text or the hexadecimal field, and update the other panes. */
  #typed(bytes, field) {
    if (bytes === null) {
      this.#wrong = this.#switch.disabled = true;
      field.setAttribute("aria-invalid", "true");
      this.#said.textContent = "Enter pairs of hexadecimal digits, like 0a ff.";
      return;
    }
    this.#bytes = bytes;
    if (field === this.#hex) this.#end = lineEnd(bytes);
    this.#fill(field, true);
  }

  /** Encode the content of the text field, with the data's own line ending. */
  #lines(text) {
    return encoded(this.#end === "\r\n" ? text.replaceAll("\n", "\r\n") : text);
  }

  #indent() {
    const text = asJson(asText(this.#bytes) ?? "");
    if (text !== null) this.#bytes = this.#lines(text);
    this.#fill(this.#active);
  }

  /** Show the value: a large one only in the field `active`. With `isTyped`, that field has it already. */
  #fill(active, isTyped = false) {
    const bytes = this.#bytes;
    const [isSmall, isEditable] = [bytes.length <= SMALL_BYTES_MAX, isTyped || bytes.length <= EDITABLE_BYTES_MAX];
    const text = isEditable ? asText(bytes) : null;
    this.#active = active;
    this.#wrong = this.#switch.disabled = false;
    for (const [field, format] of [[this.#text, () => text ?? ""], [this.#hex, () => asHex(bytes)]]) {
      const isShown = isSmall || field === active;
      if (field !== active || !isTyped) field.value = isShown ? format() : "";
      field.parentElement.hidden = !isShown;
      field.removeAttribute("aria-invalid");
    }
    this.#text.readOnly = text === null || this.#end === "";
    const obstacle = isEditable ? "This value is binary. Edit its bytes." : "This value is too large to be edited here. Use Download and Upload.";
    this.#text.placeholder = text === null ? obstacle : "";
    this.#switch.hidden = isSmall || bytes.length > EDITABLE_BYTES_MAX;
    this.#switch.textContent = active === this.#text ? "Show the bytes" : "Show the text";
    const ends = { "\r\n": "; lines end with CR LF", "": "; line endings are mixed: edit the bytes" }[this.#end] ?? "";
    this.#said.textContent = `${sizeText(bytes.length)}${text ? ends : ""}`;
    clearTimeout(this.#reading);
    if (isSmall || !isTyped) this.#showJson(text);
    else this.#reading = setTimeout(() => this.#showJson(text), JSON_PAUSE_MS);
  }

  #showJson(text) {
    const json = asJson(text ?? "", JSON_SHOWN);
    this.#jsonPane.hidden = json === null;
    this.#json.textContent = json ?? "";
  }
}

/** A read-only view of a value. Of a large binary value, it has only the beginning. */
export function valuePreview(bytes) {
  const text = bytes.length <= EDITABLE_BYTES_MAX ? asText(bytes) : null;
  const field = el("textarea", { rows: 7, readonly: true, spellcheck: "false" });
  field.value = text ?? `${asHex(bytes.subarray(0, SMALL_BYTES_MAX))}${bytes.length > SMALL_BYTES_MAX ? " …" : ""}`;
  return pane(`Their value, ${sizeText(bytes.length)}${text === null ? ", as bytes" : ""}`, field);
}
