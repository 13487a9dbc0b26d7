// The busiest clients and znodes and the slowest requests, as in `trioquorum top`. Peers sample only while it is visible.
import { cardRow, el } from "./dom.js";
import { who } from "./event_text.js";
import { StaleNote, describeStalePeers } from "./stale_note.js";
import { askTop } from "../net/top.js";
import { asAddress, visible } from "../model/paths.js";

const PAUSE_MS = 1000;
const ROWS = 10;
const ORDERS = { requests_per_s: "requests", bytes_per_s: "bytes", watches: "watches" };

const number = (value) => el("td", { class: "num" }, value?.toLocaleString("en", { maximumFractionDigits: 1 }) ?? "");
const text = (...content) => el("td", { class: "mono" }, ...content);
const znode = (path) => text(path.startsWith("/") ? el("a", { href: `#tree${asAddress(path)}` }, visible(path)) : visible(path));
const client = ({ client: address, session }) => text(el("a", { href: `#clients/${session}` }, address));
const highest = (rows, value) => rows.toSorted((a, b) => value(b) - value(a)).slice(0, ROWS);

export function mount(root, { model, feeds, token }) {
  const total = el("strong", { class: "num total" });
  const order = el("select", {}, Object.entries(ORDERS).map(([value, name]) => el("option", { value }, name)));
  const problems = el("p", { class: "dim", role: "status" });
  const note = new StaleNote();
  const clients = table("Busiest clients", "top-clients", ["Client", "Peer", "Requests/s", "Bytes/s", "Watches", "Identity"]);
  const paths = table("Busiest znodes", "top-paths", ["Path", "Writes/s", "Reads/s"]);
  const slowest = table("Slowest requests of the last minute, recorded only while this tab is open", "top-slowest", ["ms", "Queued", "Quorum", "Disk", "Request", "Path", "Client", "Peer"]);
  root.append(el("div", { class: "row" }, total, el("span", { class: "grow" }), el("label", {}, "Sort clients by ", order)),
    note.root, problems, clients.root, paths.root, slowest.root);
  let replies = [];
  const draw = () => {
    note.show(describeStalePeers(model, "requests"));
    replies = replies.filter(({ id }) => !model.isUnresponsiveNow(id));
    const good = replies.filter(({ error }) => !error);
    const all = (name) => good.flatMap((reply) => reply[name].map((row) => ({ ...row, peer: reply.id })));
    const requests_per_s = Math.round(good.reduce((sum, it) => sum + it.requests_per_s, 0));
    total.textContent = good.length ? `${requests_per_s.toLocaleString("en")} requests/s` : "No measurements";
    const errors = replies.filter(({ error }) => error).map(({ id, error }) => `Peer ${id}: ${error}`);
    problems.textContent = model.recording ? "A recording holds no requests." : errors.join(" ");
    for (const each of [clients, paths, slowest]) each.root.hidden = !good.length;
    clients.show(highest(all("clients"), (row) => row[order.value]).map((row) => [
      client(row), el("td", {}, who(row.peer)), number(row.requests_per_s), number(row.bytes_per_s), number(row.watches), text(visible(row.identities.join(", ")))]));
    const merged = [...Map.groupBy(all("paths"), ({ path }) => path)].map(([path, rows]) =>
      [path, ...["writes_per_s", "reads_per_s"].map((name) => rows.reduce((sum, row) => sum + row[name], 0))]);
    paths.show(highest(merged, ([, writes, reads]) => writes + reads).map(([path, writes, reads]) => [znode(path), number(writes), number(reads)]));
    slowest.show(highest(all("slowest"), ({ ms }) => ms).map((row) => [
      ...[row.ms, row.queued_ms, row.quorum_ms, row.flush_ms].map(number), text(row.request), znode(row.path), client(row), el("td", {}, who(row.peer))]));
  };
  order.addEventListener("change", draw);
  // Remove a failed peer's rows at once, because the next poll may wait for that peer until its timeout.
  model.addEventListener("change", () => {
    if (replies.some(({ id }) => model.isUnresponsiveNow(id))) draw();
  });
  let turn = 0; // changes whenever the view is shown or hidden, which ends the running loop
  const poll = async (own) => {
    while (own === turn) {
      const ids = feeds.heard().filter((id) => !model.isUnresponsiveNow(id));
      const found = await Promise.all(ids.map(async (id) => ({ ...await askTop(feeds.adminOf(id), token), id })));
      if (own !== turn) return;
      replies = found;
      draw();
      await new Promise((resolve) => setTimeout(resolve, PAUSE_MS));
    }
  };
  return {
    shown(on) {
      turn += 1;
      replies = [];
      draw();
      if (on && !model.recording) poll(turn);
    },
  };
}

function table(title, name, heads) {
  const body = el("tbody");
  const root = el("section", {}, el("h3", {}, title),
    el("div", { class: "scrolled" }, el("table", { class: `${name} cards` }, el("thead", {}, el("tr", {}, heads.map((head) => el("th", { scope: "col" }, head)))), body)));
  const empty = () => [el("tr", {}, el("td", { class: "dim", colspan: heads.length }, "none"))];
  return { root, show: (rows) => body.replaceChildren(...(rows.length ? rows.map((cells) => cardRow(heads, cells)) : empty())) };
}
