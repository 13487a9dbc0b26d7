// The controls of `trioquorum ensemble` and the simulator: kill, pause, restart and partition peers.
import { encode } from "../net/msgpack.js";
import { framesOf, protocols } from "../net/feed.js";
import { ownAdmin, socketUrl } from "../net/routes.js";
import { button, colour, el } from "./dom.js";
import { leaderOf } from "../model/diagnosis.js";

const RETRY_MS = 1500;
const KILLED_CODE = -9; // the exit code after SIGKILL
const SIDES = ["A", "B", "C"];
const ORDERS = [["kill", "✕", "Kill"], ["pause", "❚❚", "Pause"], ["resume", "►", "Resume"], ["restart", "↻", "Restart"]];
const LOOKS = { running: "●", paused: "‖", ended: "✕" };

/** Mount the controls, which are hidden while a recording is shown. */
export function mount(root, context) {
  const { model, feeds, token, toast } = context;
  let socket = null;
  let shownGroups = "[]";
  const order = (what) => {
    if (socket?.readyState === WebSocket.OPEN) socket.send(encode(what));
    else toast("The ensemble does not respond.");
  };
  context.order = order;
  const rows = el("tbody");
  const cut = button("Cut the leader off", () => cutOff(model, order, toast), {
    id: "cut-leader", title: "Partition the leader from all other peers",
  });
  const part = button("Partition", () => parted(rows, order, toast), { id: "partition", title: "Block all traffic between the chosen sides" });
  const heal = button("Heal", () => order({ do: "heal" }), { id: "heal", disabled: true });
  root.hidden = false;
  const past = el("p", { class: "dim past", hidden: true }, "The past is shown. Go back to now to break something.");
  const heads = ["Peer", "Process", "Action", "Side of a partition"].map((name) => el("th", { scope: "col" }, name));
  const acts = el("div", {},
    el("div", { class: "row" }, el("h2", {}, "Break something"), el("span", { class: "grow" }), cut, part, heal),
    el("table", {}, el("caption", { class: "sr" }, "The peers of the ensemble"), el("thead", {}, el("tr", {}, heads)), rows));
  root.append(past, acts);
  model.addEventListener("time", () => {
    acts.inert = !model.live;
    past.hidden = model.live;
  });

  const take = (frame) => {
    if (frame.frame === "problem") return toast(`${frame.what}: ${frame.reason}`);
    if (frame.frame === "past") return model.inherit(frame);
    if (frame.frame !== "ensemble") return;
    feeds.follow(frame.peers);
    model.ensembleIs(frame);
    if (rows.children.length !== frame.peers.length) rows.replaceChildren(...frame.peers.map(({ id }) => row(id, order)));
    frame.peers.forEach((peer, at) => update(rows.children[at], peer));
    heal.disabled = frame.groups.length === 0;
    if (shownGroups === JSON.stringify(frame.groups)) return; // Keep the sides that the user is choosing.
    shownGroups = JSON.stringify(frame.groups);
    for (const tr of rows.children) showSide(tr, frame.groups);
  };
  const dial = () => {
    socket = new WebSocket(socketUrl(ownAdmin(), "/ensemble"), protocols("trioquorum.ensemble", token));
    socket.binaryType = "arraybuffer";
    socket.onmessage = ({ data }) => framesOf(data).forEach(take);
    socket.onclose = () => {
      for (const tr of rows.children) update(tr, { state: "unknown", code: null });
      if (!model.recording) setTimeout(dial, RETRY_MS);
    };
  };
  dial();
  model.addEventListener("loaded", () => {
    root.hidden = true;
    socket?.close();
  });
}

function row(id, order) {
  const acts = ORDERS.map(([what, sign, title]) => {
    const said = `${title} peer ${id}`;
    const made = button("", () => order({ do: what, peer: id }), { "data-do": what, "aria-label": said, title: said });
    made.append(el("span", { class: "sign", "aria-hidden": "true" }, sign), title);
    return made;
  });
  const choices = SIDES.map((side, at) => el("label", { title: `Side ${side}` }, el("input", { type: "radio", name: `side-${id}`, value: at, checked: at === 0 }), side));
  const name = el("th", { scope: "row" }, `peer ${id}`);
  name.style.setProperty("--own", colour(id));
  return el("tr", { "data-peer": id }, name, el("td", { class: "state" }), el("td", { class: "acts" }, acts),
    el("td", { class: "sides" }, el("fieldset", { "aria-label": `Side of peer ${id} in a partition` }, choices)));
}

function update(tr, { state, code }) {
  const sign = el("span", { class: "sign" }, `${LOOKS[state] ?? ""} `);
  const text = code === null ? state : `${state} (${code})`;
  tr.querySelector(".state").replaceChildren(sign, code === KILLED_CODE ? "killed" : text);
  const may = { kill: state !== "ended", pause: state === "running", resume: state === "paused", restart: true };
  for (const each of tr.querySelectorAll("button")) {
    each.disabled = !may[each.dataset.do];
    each.hidden = each.dataset.do === (state === "paused" ? "pause" : "resume");
  }
}

/** Select the side that a peer is on, or the first side if there is no partition. */
function showSide(tr, groups) {
  const side = groups.findIndex((group) => group.includes(Number(tr.dataset.peer)));
  tr.querySelectorAll(".sides input").forEach((input, at) => { input.checked = at === Math.max(0, side); });
}

/** Partition the leader from all other peers. */
function cutOff(model, order, toast) {
  const leader = leaderOf(model.scene());
  if (!leader) return toast("There is no leader now; wait for the next one.");
  order({ do: "partition", groups: [model.ids().filter((id) => id !== leader.id), [leader.id]] });
}

/** Partition the peers by the side that is chosen for each; empty sides are left out. */
function parted(rows, order, toast) {
  const chosen = SIDES.map(() => []);
  for (const tr of rows.children) chosen[Number(tr.querySelector("input:checked").value)].push(Number(tr.dataset.peer));
  const groups = chosen.filter((side) => side.length);
  if (groups.length < 2) toast("First move some of the peers to a side other than A.");
  else order({ do: "partition", groups });
}
