// The entry point of the page: connects the peers' event streams to the model, and the model to the views.
import { Feeds } from "./net/feed.js";
import { fetchPeersInfo, ownAdmin } from "./net/routes.js";
import { Model } from "./model/model.js";
import { headlineOf } from "./model/health.js";
import { Token } from "./net/token.js";
import { el } from "./views/dom.js";
import { ElectionCache } from "./model/election_cache.js";
import { mount as banner } from "./views/banner.js";
import { mount as news } from "./views/status.js";
import { mount as hints } from "./views/hints.js";
import { mount as picture } from "./views/picture.js";
import { mount as history } from "./views/history.js";
import { mount as controls } from "./views/controls.js";
import { mount as election } from "./views/election.js";
import { mount as charts } from "./views/charts.js";
import { mount as tree } from "./views/tree.js";
import { mount as clients } from "./views/clients.js";
import { mount as top } from "./views/top.js";
import { mount as tasks } from "./views/tasks.js";
import { mount as events } from "./views/events.js";

const TABS = [
  ["election", "Election", election],
  ["charts", "Charts", charts],
  ["tree", "Tree", tree],
  ["clients", "Clients", clients],
  ["top", "Top", top],
  ["tasks", "Tasks", tasks],
  ["events", "Events", events],
];
const STAGE = "ensemble"; // the tab for the diagram and controls, on screens too narrow to show them beside the tabs
const TREE_STAGE = "ensemble-beside-tree";
const TOAST_MS = 6000;
const TICK_MS = 1000;
const ALONE = [{ id: 1, admin: ownAdmin() }]; // a standalone server has no members
const NO_SERVER = { self: null, controls: false, token: false, peers: [] };

function themed() {
  const dark = matchMedia("(prefers-color-scheme: dark)");
  const show = () => {
    const chosen = localStorage.getItem("theme");
    document.documentElement.dataset.theme = chosen ?? (dark.matches ? "dark" : "light");
    dispatchEvent(new Event("theme"));
  };
  dark.addEventListener("change", show);
  document.getElementById("theme").addEventListener("click", () => {
    localStorage.setItem("theme", document.documentElement.dataset.theme === "dark" ? "light" : "dark");
    show();
  });
  show();
}

/**
 * Let the user collapse the diagram and the controls; the choice is kept in local storage. The Tree tab has its own
 * choice, and starts collapsed. Returns a function that expands them for the Tree tab.
 */
function foldable() {
  const fold = document.getElementById("fold");
  const key = () => (/^#tree(\/|$)/.test(location.hash) ? TREE_STAGE : STAGE);
  const show = () => {
    const hidden = (localStorage.getItem(key()) ?? (key() === TREE_STAGE ? "hidden" : "shown")) === "hidden";
    document.body.classList.toggle("folded", hidden);
    fold.textContent = hidden ? "Show the ensemble" : "Hide the ensemble";
    fold.setAttribute("aria-expanded", String(!hidden));
  };
  fold.addEventListener("click", () => {
    localStorage.setItem(key(), document.body.classList.contains("folded") ? "shown" : "hidden");
    show();
  });
  addEventListener("hashchange", show);
  show();
  return () => {
    localStorage.setItem(TREE_STAGE, "shown");
    show();
  };
}

/** Make the skip link move only the focus, because the URL's fragment selects the tab. */
function skippable() {
  document.querySelector(".skip").addEventListener("click", (event) => {
    event.preventDefault();
    ["panel", "news"].map((id) => document.getElementById(id)).find((it) => it.checkVisibility()).focus();
  });
}

function toast(text) {
  const shown = el("div", { class: "toast" }, text);
  document.getElementById("toasts").append(shown);
  setTimeout(() => shown.remove(), TOAST_MS);
}

/** A tab list with arrow-key navigation; the URL holds the selected tab, followed by what it shows. */
function tabbed(context) {
  const go = ({ name, rest }) => { location.hash = name + rest; };
  const list = document.getElementById("tabs");
  new ResizeObserver(() => document.documentElement.style.setProperty("--tabs-height", `${list.offsetHeight}px`)).observe(list);
  const panel = document.getElementById("panel");
  const tabs = TABS.map(([name, title, mount]) => {
    const root = el("div", { class: `view view-${name}`, hidden: true });
    panel.append(root);
    const button = el("button", { type: "button", role: "tab", id: `tab-${name}`, "aria-controls": "panel" }, title);
    const tab = { name, root, button, rest: "", view: mount(root, context) };
    button.addEventListener("click", () => go(tab));
    list.append(button);
    return tab;
  });
  const narrow = matchMedia("(max-width: 900px)"); // as in app.css
  const stage = { name: STAGE, root: el("div"), rest: "", view: { shown() {} }, button: el("button", { type: "button", role: "tab", id: `tab-${STAGE}` }, "Ensemble") };
  stage.button.addEventListener("click", () => go(stage));
  list.prepend(stage.button);
  const usable = () => (narrow.matches ? [stage, ...tabs] : tabs);
  list.addEventListener("keydown", (event) => {
    const step = { ArrowRight: 1, ArrowLeft: -1 }[event.key];
    if (!step) return;
    const all = usable();
    const at = all.findIndex((tab) => tab.button === document.activeElement);
    const next = all[(at + step + all.length) % all.length];
    next.button.focus();
    go(next);
  });
  const show = () => {
    const [name] = location.hash.slice(1).split("/", 1);
    const chosen = usable().find((tab) => tab.name === name) ?? usable()[0];
    stage.button.hidden = !narrow.matches;
    document.body.dataset.tab = chosen.name;
    chosen.rest = location.hash.slice(1 + name.length) || chosen.rest;
    for (const tab of [stage, ...tabs]) {
      const on = tab === chosen;
      tab.root.hidden = !on;
      tab.button.setAttribute("aria-selected", String(on));
      tab.button.tabIndex = on ? 0 : -1;
      tab.view.shown(on, tab.rest);
    }
    panel.scrollTop = 0;
    panel.setAttribute("aria-labelledby", chosen.button.id);
  };
  addEventListener("hashchange", show);
  narrow.addEventListener("change", show);
  show();
}

function summarized(model) {
  const line = document.getElementById("summary");
  let last = "";
  model.addEventListener("change", () => {
    const text = summary(model);
    if (text !== last) line.textContent = last = text;
  });
}

function summary(model) {
  const when = model.recording ? `Recording: ${model.recording.title}. ` : model.live ? "" : "In the past: ";
  return model.ids().length ? when + headlineOf(model.scene()) : "Connecting…";
}

async function begin() {
  const token = new Token(toast);
  themed();
  skippable();
  const showBesideTree = foldable();
  const model = new Model();
  const peersInfo = await fetchPeersInfo() ?? NO_SERVER;
  if (peersInfo === NO_SERVER) toast("This admin port does not respond; recordings can still be opened.");
  if (peersInfo.token) await token.verify();
  token.addEventListener("change", () => model.tokenIsMissing(token.isMissing));
  const feeds = new Feeds(model, token, peersInfo);
  const context = { model, feeds, peersInfo, token, toast, showBesideTree, book: new ElectionCache(model) };
  banner(document.getElementById("health"), context);
  picture(document.getElementById("picture"), context);
  news(document.getElementById("news"), context);
  history(document.getElementById("history"), context);
  if (peersInfo.controls) {
    controls(document.getElementById("controls"), context);
    hints(document.getElementById("news"), context);
  }
  tabbed(context);
  summarized(model);
  feeds.follow(peersInfo.peers.length ? peersInfo.peers : ALONE);
  setInterval(() => model.tick(), TICK_MS);
}

begin();
