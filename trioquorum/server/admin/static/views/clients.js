// The clients of all peers by address and session, and their ephemeral znodes. Requested only while the view is
// visible. A peer lists a limited number of clients, so it searches them itself. The page filters its replies again,
// because they may be for an earlier search.
import { cardRow, el, whileShown } from "./dom.js";
import { arrange, paced, who } from "./event_text.js";
import { StaleNote, describeStalePeers } from "./stale_note.js";
import { asAddress, visible } from "../model/paths.js";
import { sessionText } from "../model/state.js";

const ASK_MS = 2000;
const TYPING_MS = 200; // a peer disconnects a page that sends a request for every key
const SEARCH_CHARS_MAX = 1000; // keeps a request below the peer's size limit
const ROWS_MAX = 200; // a longer table takes so long to lay out that typing lags
const HEADINGS = ["Session", "Peer", "Address", "Identity", "Timeout", "Requests", "Watches", "Ephemeral znodes"];
const OWN = /^admin:/; // this page's session, and those of others like it

/** The view; its address may name a session. */
export function mount(root, { model, feeds }) {
  const words = el("input", { type: "search", size: 33, placeholder: "address, identity, session or path", "aria-label": "Find a client" });
  const count = el("span", { class: "dim num", role: "status" });
  const note = new StaleNote();
  const rows = el("tbody");
  const heads = HEADINGS.map((name) => el("th", { scope: "col" }, name));
  root.append(el("div", { class: "row" }, words, count), note.root, el("div", { class: "scrolled" }, el("table", { class: "clients cards" }, el("thead", {}, el("tr", {}, heads)), rows)));
  let timer = null;
  let typing = null;
  const drawRows = rowCache(rows);
  let wanted = ""; // the session named in the URL
  const searched = () => words.value.trim().toLowerCase();
  const ask = () => {
    const search = searched().slice(0, SEARCH_CHARS_MAX);
    if (!model.recording) for (const id of feeds.heard()) feeds.ask(id, { ask: "clients", search });
  };
  const draw = () => {
    note.show(describeStalePeers(model, "clients"));
    const part = searched();
    const told = model.ids().filter((id) => !model.isUnresponsiveNow(id)).map((id) => ({ id, ...model.clients(id) }));
    const all = told.flatMap(({ id, clients }) => clients.map((client) => ({ id, ...client, name: sessionText(client.session) })));
    const found = all.filter(({ name, address, paths, identities = [] }) => [name, address, ...identities, ...paths].some((text) => text.toLowerCase().includes(part)));
    const left_out = told.reduce((sum, each) => sum + each.left_out, 0);
    const shown = found.slice(0, ROWS_MAX);
    const unlisted = found.length - shown.length + left_out - told.reduce((sum, each) => sum + (each.unmatched ?? 0), 0);
    const reason = told.find((each) => each.reason)?.reason ?? "";
    const said = model.recording ? "a recording holds no clients" : reason ||
      `${shown.length} of ${all.length + left_out} clients, as they are now${unlisted ? `; ${unlisted} are not listed` : ""}`;
    if (count.textContent !== said) count.textContent = said;
    drawRows(shown);
  };
  words.addEventListener("input", () => {
    clearTimeout(typing);
    typing = setTimeout(ask, TYPING_MS);
    draw();
  });
  const view = whileShown(model, paced(draw));
  return {
    shown(visibly, address) {
      clearInterval(timer);
      if (visibly) {
        if (address !== wanted) words.value = address.slice(1);
        wanted = address;
        ask();
        timer = setInterval(ask, ASK_MS);
      }
      view.shown(visibly);
    },
  };
}

/** Return a function that shows clients in `body`. It keeps the row of each client of which only the counter has changed. */
function rowCache(body) {
  let known = new Map();
  return (clients) => {
    known = new Map(clients.map((client) => {
      const key = JSON.stringify({ ...client, session: null, requests: null });
      const element = known.get(key) ?? row(client);
      const [cell, text] = [element.cells[HEADINGS.indexOf("Requests")], client.requests.toLocaleString("en")];
      if (cell.textContent !== text) cell.textContent = text;
      return [key, element];
    }));
    arrange(body, [...known.values()]);
  };
}

function row({ id, name, address, timeout_ms, requests, ephemerals, paths, identities = [], watches = null }) {
  const links = paths.flatMap((path) => [el("a", { href: `#tree${asAddress(path)}` }, visible(path)), " "]);
  const rest = ephemerals - paths.length;
  if (rest) links.push(`${paths.length ? "and " : ""}${rest.toLocaleString("en")}${paths.length ? " more" : ""}`);
  return cardRow(HEADINGS, [
    el("td", { class: "mono" }, name), el("td", {}, who(id)), el("td", { class: "mono" }, OWN.test(address) ? "a web page session" : address),
    el("td", { class: "mono" }, visible(identities.join(", "))),
    el("td", { class: "num" }, `${timeout_ms / 1000} s`), el("td", { class: "num" }, requests.toLocaleString("en")),
    el("td", { class: "num" }, watches?.toLocaleString("en")),
    el("td", { class: "mono" }, links)]);
}
