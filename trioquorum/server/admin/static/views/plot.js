// One chart on a canvas: one line per peer, distinguished by colour, dashes and its number in the right margin.
import { COLOURS, clock, dash, el } from "./dom.js";
import { who } from "./event_text.js";

export const GAP_MS = 3000; // samples farther apart than this are not joined
const PAD = { left: 44, right: 22, top: 14, bottom: 18 };
const BAND = 9; // height of the band that shows the leader
const HEADROOM = 1.15;
const LETTERS = 11; // minimum distance in pixels between two labels
const FONT = "11px system-ui, sans-serif";

/** The colours of the page as a canvas wants them; read again when the theme changes. */
export class Palette {
  constructor() {
    this.read();
    addEventListener("theme", () => this.read());
  }

  read() {
    const style = getComputedStyle(document.documentElement);
    const of = (name) => style.getPropertyValue(name).trim();
    this.peers = Array.from({ length: COLOURS }, (_, at) => of(`--p${at + 1}`));
    [this.line, this.dim, this.text, this.card] = ["--line", "--dim", "--text", "--card"].map(of);
  }

  /** The colour of a peer. */
  of(id) {
    return this.peers[(id - 1) % COLOURS];
  }
}

/** The metric of a chart: `value` of a sample, null where there is none; `upper` (optional) is drawn as a band above it.
 * @typedef {{title: string, unit: string, digits: number,
 *   value: function(object): ?number, upper?: function(object): ?number}} Measure */

/** The samples of one peer, ascending. `isCurrent`: the last one still holds at the shown time. `staleness`: see `stalenessOf`.
 * @typedef {{id: number, samples: object[], isCurrent: boolean, staleness: string}} Series */

export class Plot {
  #measure;
  #palette;
  #canvas = el("canvas", { tabindex: 0, role: "img", "aria-label": "A chart without data" });
  #readout = el("span", { class: "readout num" });

  /**
   * @param {Measure} measure
   * @param {Palette} palette
   * @param {function(?number): void} point receives which part of the time, 0 to 1, is pointed at; null: none any more
   */
  constructor(measure, palette, point) {
    this.#measure = measure;
    this.#palette = palette;
    const unit = measure.unit ? el("span", { class: "dim" }, ` ${measure.unit}`) : null;
    this.root = el(
      "figure",
      { class: "chart" },
      el("figcaption", {}, el("b", {}, measure.title), unit, this.#readout),
      this.#canvas,
    );
    this.#canvas.addEventListener("pointermove", ({ offsetX }) => {
      const part = (offsetX - PAD.left) / (this.#canvas.clientWidth - PAD.left - PAD.right);
      point(part < 0 || part > 1 ? null : part);
    });
    this.#canvas.addEventListener("pointerleave", () => point(null));
    this.#canvas.addEventListener("blur", () => point(null));
    let at = 1;
    this.#canvas.addEventListener("keydown", (event) => {
      const step = { ArrowLeft: -0.02, ArrowRight: 0.02, Home: -1, End: 1 }[event.key];
      if (event.key === "Escape") point(null);
      if (!step) return;
      event.preventDefault();
      at = Math.min(1, Math.max(0, at + step));
      point(at);
    });
  }

  /**
   * @param {Series[]} series
   * @param {{from_ms: number, to_ms: number, part: ?number, eras: object[], live: boolean}} time `part` of it is pointed at; `eras` are
   *   the periods of each leader, from `eras.js`
   */
  draw(series, { from_ms, to_ms, part, eras, live }) {
    const { value, upper } = this.#measure;
    const lines = series.map(({ id, samples, isCurrent, staleness }) => {
      const points = samples.map((sample) => ({
        ms: sample.wall_ms,
        value: value(sample),
        upper: upper ? upper(sample) : null,
      }));
      return { id, points, current: isCurrent ? points.at(-1) : null, staleness };
    });
    const most = lines.flatMap(({ points }) => points.map((each) => Math.max(each.value ?? 0, each.upper ?? 0)));
    const top = axisTop(HEADROOM * most.reduce((a, b) => Math.max(a, b), 0), this.#measure.digits);
    const [width, height] = [this.#canvas.clientWidth, this.#canvas.clientHeight];
    const scale = {
      width,
      height,
      top,
      x: (ms) => PAD.left + ((ms - from_ms) / (to_ms - from_ms)) * (width - PAD.left - PAD.right),
      y: (amount) => height - PAD.bottom - (amount / top) * (height - PAD.top - PAD.bottom),
    };
    const pen = this.#pen(width, height);
    valueAxis(pen, scale, this.#palette);
    timeAxis(pen, scale, to_ms - from_ms, live ? "now" : clock(to_ms));
    for (const era of eras) led(pen, era, { ...scale, from_ms, to_ms }, this.#palette);
    for (const { id, points } of lines) this.#line(pen, id, points, scale);
    this.#name(pen, lines, scale);
    const at_ms = part === null ? null : from_ms + part * (to_ms - from_ms);
    if (at_ms !== null) upright(pen, scale.x(at_ms), scale, this.#palette.dim, []);
    if (!most.length) nothing(pen, scale, this.#palette);
    this.#read(lines, at_ms, eras);
  }

  #line(pen, id, points, { x, y }) {
    pen.strokeStyle = pen.fillStyle = this.#palette.of(id);
    if (this.#measure.upper) {
      for (const run of runs(points)) {
        pen.globalAlpha = 0.22;
        pen.beginPath();
        run.forEach((each, at) => pen[at ? "lineTo" : "moveTo"](x(each.ms), y(each.upper ?? each.value)));
        run.toReversed().forEach((each) => pen.lineTo(x(each.ms), y(each.value)));
        pen.fill();
        pen.globalAlpha = 1;
      }
    }
    pen.lineWidth = 1.8;
    pen.setLineDash(dash(id));
    for (const run of runs(points)) {
      pen.beginPath();
      run.forEach((each, at) => pen[at ? "lineTo" : "moveTo"](x(each.ms), y(each.value)));
      if (run.length === 1) pen.arc(x(run[0].ms), y(run[0].value), 1.2, 0, 7);
      pen.stroke();
    }
  }

  /** Label each line that has a current value. The labels are stacked in the right margin, where they cover no data. */
  #name(pen, lines, { width, height, y }) {
    const labelled = lines.filter(({ current }) => hasValue(current)).sort((a, b) => b.current.value - a.current.value);
    pen.textAlign = "left";
    pen.font = `bold ${FONT}`;
    let baseline = 0;
    for (const [at, { id, current }] of labelled.entries()) {
      const lowest = height - PAD.bottom + 4 - LETTERS * (labelled.length - 1 - at); // leaves space for the labels below
      baseline = Math.max(baseline + LETTERS, Math.min(y(current.value) + 4, lowest));
      pen.fillStyle = this.#palette.of(id);
      pen.fillText(String(id), width - PAD.right + 5, baseline);
    }
  }

  /** Update the text readout with the values at the cursor, or else the current ones. */
  #read(lines, at_ms, eras) {
    const { title, unit, digits } = this.#measure;
    const values = lines.map((line) => ({ id: line.id, text: readoutText(line, at_ms, digits) })).filter(({ text }) => text);
    const leader = at_ms === null ? null : eras.findLast(({ from_ms, to_ms }) => from_ms <= at_ms && at_ms < to_ms);
    const when = at_ms === null ? "" : `${clock(at_ms)}  ${leader ? `★${leader.leader}` : "no leader"}  `;
    const shown = values.map(({ id, text }) => el("span", {}, who(id), `: ${text} `));
    this.#readout.replaceChildren(el("span", { class: "cursor-time" }, when), ...shown, when && !shown.length ? "no samples" : "");
    const said = values.map(({ id, text }) => `peer ${id}: ${text}`).join(", ") || "no samples";
    this.#canvas.setAttribute("aria-label", `${title} ${unit}${at_ms === null ? "" : ` at ${clock(at_ms)}`}: ${said}`);
  }

  /** The canvas context, cleared and scaled to the device pixel ratio. */
  #pen(width, height) {
    const ratio = devicePixelRatio || 1;
    const [wide, high] = [Math.round(width * ratio), Math.round(height * ratio)];
    if (this.#canvas.width !== wide || this.#canvas.height !== high)
      Object.assign(this.#canvas, { width: wide, height: high });
    const pen = this.#canvas.getContext("2d");
    pen.setTransform(ratio, 0, 0, ratio, 0, 0);
    pen.clearRect(0, 0, width, height);
    pen.font = FONT;
    return pen;
  }
}

const hasValue = (point) => Number.isFinite(point?.value);

/** A line's value at `at_ms` as text. If `at_ms` is null, its current value, or the reason why it has none. */
function readoutText({ points, current, staleness }, at_ms, digits) {
  const point = at_ms === null ? current : points.findLast(({ ms }) => ms <= at_ms && at_ms - ms <= GAP_MS);
  const remark = at_ms === null ? staleness : "";
  if (!hasValue(point)) return remark;
  const text = [point.value, point.upper].filter(Number.isFinite).map((amount) => amount.toFixed(digits)).join(" / ");
  return remark ? `${text} (${remark})` : text;
}

/** Split points into line segments at missing values and gaps in time. */
function runs(points) {
  const found = [];
  let last_ms = null;
  for (const point of points) {
    if (!hasValue(point)) last_ms = null;
    else {
      if (last_ms === null || point.ms - last_ms > GAP_MS) found.push([]);
      found.at(-1).push(point);
      last_ms = point.ms;
    }
  }
  return found;
}

function valueAxis(pen, { width, top, y }, palette) {
  pen.setLineDash([]);
  pen.lineWidth = 1;
  pen.strokeStyle = palette.line;
  pen.fillStyle = palette.dim;
  for (const part of [0, 0.5, 1]) {
    const at = Math.round(y(top * part)) + 0.5;
    pen.beginPath();
    pen.moveTo(PAD.left, at);
    pen.lineTo(width - PAD.right, at);
    pen.stroke();
    pen.textAlign = "right";
    pen.fillText(short(top * part), PAD.left - 6, at + 3.5);
  }
}

/** Mark and label the start, the middle and the end of the time range. */
function timeAxis(pen, { width, height }, span_ms, endLabel) {
  const before = (ms) => (span_ms < 120_000 ? `−${ms / 1000} s` : `−${ms / 60_000} min`);
  for (const [part, align, label] of [[0, "left", before(span_ms)], [0.5, "center", before(span_ms / 2)], [1, "right", endLabel]]) {
    const left = Math.round(PAD.left + part * (width - PAD.left - PAD.right));
    pen.fillRect(left, height - PAD.bottom, 1, 4);
    pen.textAlign = align;
    pen.fillText(label, left, height - 3);
  }
}

/** The leader, as a band above the chart with its number. */
function led(pen, { leader, from_ms, to_ms }, { x, from_ms: first_ms, to_ms: last_ms }, palette) {
  const [from, to] = [x(Math.max(from_ms, first_ms)), x(Math.min(to_ms, last_ms))];
  pen.fillStyle = palette.of(leader);
  pen.fillRect(from, 0, Math.max(1, to - from - 1), BAND);
  if (to - from < LETTERS) return;
  pen.fillStyle = palette.card;
  pen.textAlign = "center";
  pen.font = `bold 9px system-ui, sans-serif`;
  pen.fillText(String(leader), (from + to) / 2, BAND - 1.5);
  pen.font = FONT;
}

function upright(pen, x, { height }, colour, dashes) {
  pen.setLineDash(dashes);
  pen.strokeStyle = colour;
  pen.lineWidth = 1;
  pen.beginPath();
  pen.moveTo(x, PAD.top);
  pen.lineTo(x, height - PAD.bottom);
  pen.stroke();
}

function nothing(pen, { width, height }, palette) {
  pen.fillStyle = palette.dim;
  pen.textAlign = "center";
  pen.fillText("no samples in this range", width / 2, height / 2);
}

/** The top of an axis that holds `value` in two steps. A step is 1, 2 or 5 times a power of ten, with at most `digits` decimals. */
function axisTop(value, digits) {
  const step = Math.max(value / 2, 10 ** -digits);
  const power = 10 ** Math.floor(Math.log10(step));
  return 2 * [1, 2, 5, 10].find((times) => times * power >= step) * power;
}

function short(value) {
  if (value >= 1e6) return `${value / 1e6}M`;
  if (value >= 1e3) return `${value / 1e3}k`;
  return String(Number(value.toFixed(3)));
}
