// Live charts of all peers up to the shown time, with a cursor that all charts share.
import { colour, dash, el, svg, whileShown } from "./dom.js";
import { GAP_MS, Palette, Plot } from "./plot.js";
import { inTurns, paced, styled, who } from "./event_text.js";
import { isResponsive, stalenessOf } from "../model/diagnosis.js";
import { erasOf, isMilestone } from "../model/eras.js";

const WINDOWS_S = [30, 60, 120, 300, 600];
const WINDOW_S = 60;
const SMOOTHING_MS = 2000; // a single sample is so short that one write per second would read 0 or 4

/** @type {import("./plot.js").Measure[]} */
const MEASURES = [
  { title: "Transactions", unit: "per second", digits: 0, value: (sample) => sample.txns_per_s },
  {
    title: "Commit latency",
    unit: "ms, p50 / p99, of the leader",
    digits: 2,
    value: (sample) => sample.commit_ms_p50,
    upper: (sample) => sample.commit_ms_p99,
  },
  { title: "Flush to disk", unit: "ms, mean", digits: 2, value: (sample) => sample.fsync_ms },
  { title: "Waiting for the disk", unit: "transactions", digits: 0, value: (sample) => sample.unflushed_txns },
  { title: "Logged, not committed", unit: "transactions", digits: 0, value: (sample) => sample.unapplied_txns },
  { title: "Sessions", unit: "", digits: 0, value: (sample) => sample.sessions },
  { title: "Watches", unit: "", digits: 0, value: (sample) => sample.watches },
  { title: "Znodes", unit: "", digits: 0, value: (sample) => sample.znodes },
  { title: "Event loop lag", unit: "ms, maximum", digits: 1, value: (sample) => sample.loop_lag_ms },
];

const HINT =
  "The band above a chart shows the leader, by colour and number; a gap means no leader. " +
  "Rates and timings cover the preceding two seconds. Arrow keys in a chart read out earlier values.";

/** The view. */
export function mount(root, { model }) {
  styled("views/charts.css");
  const windows = WINDOWS_S.map((s) =>
    el("option", { value: s, selected: s === WINDOW_S }, s < 120 ? `${s} s` : `${s / 60} min`),
  );
  const window_s = el("select", { "aria-label": "Time range" }, windows);
  const legend = el("span", { class: "chart-legend row" });
  const palette = new Palette();
  let part = null; // the cursor position, as a fraction of the time range
  const plots = MEASURES.map(
    (measure) =>
      new Plot(measure, palette, (at) => {
        part = at;
        draw();
      }),
  );
  root.append(
    el("div", { class: "row" }, el("label", {}, "Last ", window_s), el("span", { class: "grow" }), legend),
    el(
      "div",
      { class: "charts" },
      plots.map((plot) => plot.root),
    ),
    el("p", { class: "dim" }, HINT),
  );
  const turns = inTurns();
  let milestones = null;
  const invalidate = () => { milestones = null; };
  model.addEventListener("event", ({ detail }) => { if (isMilestone(detail)) invalidate(); });
  for (const kind of ["history", "loaded"]) model.addEventListener(kind, invalidate);
  const led = () => (milestones ??= erasOf(model.events(null, -Infinity, Infinity, isMilestone), model.members));
  let known = "";
  const draw = () => {
    const ids = model.ids();
    if (known !== ids.join()) {
      known = ids.join();
      legend.replaceChildren(...ids.map(key));
    }
    const to_ms = model.now_ms;
    const from_ms = to_ms - window_s.value * 1000;
    const scene = model.scene();
    const series = ids.map((id) => seriesOf(model, scene, id, from_ms)).filter(({ id, samples }) => samples.length || model.isMember(id));
    const eras = led().filter((era) => era.to_ms > from_ms && era.from_ms < to_ms);
    turns(plots, (plot) => plot.draw(series, { from_ms, to_ms, part, eras, live: model.live }));
  };
  const view = whileShown(model, paced(draw));
  const again = () => {
    if (!root.hidden) draw();
  };
  window_s.addEventListener("change", again);
  addEventListener("theme", again);
  addEventListener("resize", again);
  return view;
}

/** A peer's samples from `from_ms` to the shown time, as a `Series` of `plot.js`. */
function seriesOf(model, scene, id, from_ms) {
  const state = scene.states.get(id);
  const samples = model.samples(id, from_ms - SMOOTHING_MS, model.now_ms).map(smooth).filter(({ wall_ms }) => wall_ms >= from_ms);
  const last_ms = samples.at(-1)?.wall_ms ?? -Infinity;
  // The live view detects a silent peer by arrival times instead, because the peer's clock may differ from the browser's.
  const isRecent = model.live || model.now_ms - last_ms <= GAP_MS;
  const isOfCurrentRole = last_ms >= state.since_ms;
  return { id, samples, isCurrent: isResponsive(state) && isRecent && isOfCurrentRole, staleness: stalenessOf(scene, id) };
}

/**
 * Derive a sample's rate and timings from the samples of the last `SMOOTHING_MS` in the same role and epoch. Percentiles
 * cannot be merged exactly, so the p50 is the mean of the medians, and the p99 is the highest one.
 */
function smooth(last, index, samples) {
  const belongs = (it) => last.wall_ms - it.wall_ms < SMOOTHING_MS && it.role === last.role && it.epoch === last.epoch;
  let first = index;
  while (first > 0 && belongs(samples[first - 1])) first--;
  const recent = samples.slice(first, index + 1);
  const having = (field) => recent.filter((it) => Number.isFinite(it[field]));
  const highest = (field) => having(field).reduce((most, it) => Math.max(most, it[field]), null);
  const mean = (field, count) => ratio(having(field), (it) => it[field] * (it[count] || 1), (it) => it[count] || 1);
  // The weights taper towards both ends of the window, so that the rate does not jump when a write enters or leaves it.
  const weight = (it) => Math.max(1, SMOOTHING_MS / 2 - Math.abs(last.wall_ms - it.wall_ms + (it.period_ms - SMOOTHING_MS) / 2));
  return {
    ...last,
    txns_per_s: ratio(recent, (it) => weight(it) * it.txns * 1000, (it) => weight(it) * it.period_ms),
    commit_ms_p50: mean("commit_ms_p50", "txns"),
    commit_ms_p99: highest("commit_ms_p99"),
    fsync_ms: mean("fsync_ms", "fsyncs"),
    loop_lag_ms: highest("loop_lag_ms"),
  };
}

const sum = (samples, term) => samples.reduce((total, it) => total + term(it), 0);
const ratio = (samples, numerator, denominator) => (samples.length ? sum(samples, numerator) / sum(samples, denominator) : null);

/** The legend entry of a peer, with its line style. */
function key(id) {
  const line = svg("path", { d: "M0 3H34", "stroke-dasharray": dash(id).join(" ") || "none" });
  line.style.stroke = colour(id);
  return el(
    "span",
    { class: "row" },
    svg("svg", { viewBox: "0 0 34 6", class: "chart-key", "aria-hidden": "true" }, line),
    who(id),
  );
}
