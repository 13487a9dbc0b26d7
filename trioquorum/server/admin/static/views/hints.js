// Three things to try for a first-time visitor; only for an ensemble with controls.
import { button, el } from "./dom.js";
import { leaderOf } from "../model/diagnosis.js";
import { timeText } from "../model/words.js";

const KEPT_AS = "hints";

/** Mount the hints. Once the user has closed them, a button in the header brings them back. */
export function mount(root, context) {
  const { model, toast } = context;
  const kill = () => {
    if (!model.live) return toast("This is the past. Go back to now first.");
    const leader = leaderOf(model.scene());
    if (leader) context.order({ do: "kill", peer: leader.id });
    else toast("There is no leader now; wait for the next one.");
  };
  const watch = () => {
    location.hash = "election";
    context.replay();
  };
  const follow = () => {
    context.showBesideTree();
    location.hash = "tree";
    context.traceWrite(`It is ${timeText(Date.now())}.`);
  };
  const steps = [
    ["Follow a write", follow, "Create a temporary znode, and trace it from this page to every peer"],
    ["Kill the leader", kill, "The others elect a new one in a moment"],
    ["Watch the votes", watch, "Replay the last election in slow motion"],
  ];
  const show = (visible) => {
    localStorage.setItem(KEPT_AS, visible ? "shown" : "seen");
    reopen.hidden = visible;
    if (visible) root.prepend(hints);
    else hints.remove();
  };
  const reopen = button("Hints", () => show(true), { title: "Show the first steps again" });
  const close = button("✕", () => show(false), { class: "close", "aria-label": "Close the hints", title: "Close the hints" });
  const hints = el("section", { class: "hints", "aria-label": "First steps" },
    el("h2", {}, "New here?"),
    el("ol", {}, steps.map(([name, act, why]) => el("li", {}, button(name, act, { title: why })))),
    close);
  document.getElementById("fold").before(reopen);
  show(localStorage.getItem(KEPT_AS) !== "seen");
  model.addEventListener("loaded", () => {
    hints.remove();
    reopen.remove();
  });
}
