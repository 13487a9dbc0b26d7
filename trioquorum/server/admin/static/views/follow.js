// One transaction from its request to its commit on every peer, as the feeds report it.
import { big, zxidText } from "../model/state.js";
import { peersText } from "../model/words.js";
import { colour, el } from "./dom.js";

const WAIT_MS = 3000; // time to wait for all peers to report the commit

/** The trace of the last write that was passed to `follow`, drawn in `root`. */
export class Follower {
  root = el("details", { class: "follow", hidden: true });
  #path = "";
  #selected = null;
  #zxid = null;
  #until = 0; // until this time, the steps are still arriving
  #feeds;
  #received = [];

  constructor(model, feeds) {
    this.#feeds = feeds;
    feeds.trace(true);
    model.addEventListener("event", ({ detail }) => {
      if (detail.fact.event === "proposed" || detail.fact.event === "committed") this.#received.push(detail);
      if (this.#received.length > 4000) this.#received.splice(0, 2000);
    });
  }

  /** Show the write `zxid` to `path`, while the node `owner` is selected; times are the browser's. */
  follow(path, zxid, sent_ms, replied_ms, owner = path) {
    this.#until = Date.now() + WAIT_MS;
    this.#path = owner;
    this.#zxid = zxid;
    this.root.hidden = (this.#selected ?? owner) !== owner;
    const show = () => {
      if (zxid !== this.#zxid) return;
      const steps = this.#steps(zxid, sent_ms, replied_ms);
      const committed = steps.filter(({ kind }) => kind === "committed");
      const unreported = this.#feeds.heard().filter((id) => !committed.some(({ who }) => who === id));
      const untraced = unreported.filter((id) => this.#feeds.untraced().includes(id));
      const after_ms = (committed.at(-1)?.ms ?? replied_ms) - sent_ms;
      const where = unreported.length ? `and acknowledged after ${replied_ms - sent_ms} ms` : `on all reachable peers after ${Math.max(0, after_ms)} ms`;
      const gap = untraced.length ? `. Too many pages are open to trace it on ${peersText(untraced)}`
        : unreported.length ? `. No commit is reported by ${peersText(unreported)}` : "";
      const summary = el("summary", {}, `Written to ${path} as ${zxidText(zxid)}, ${where}${gap}`);
      this.root.replaceChildren(summary, ...timeline(steps, sent_ms));
      this.#reveal();
      if (unreported.length && Date.now() < this.#until) setTimeout(show, 120);
    };
    show();
  }

  /** Remove the trace. */
  clear() {
    this.#path = "";
    this.#zxid = null;
    this.root.hidden = true;
    this.root.replaceChildren();
  }

  /** Show the timeline only while the selected node, `path`, is the one that was written. */
  at(path) {
    this.#selected = path;
    this.root.hidden = path !== this.#path;
    this.#reveal();
  }

  /** Scroll the open timeline of a new write into view, once the node around it has been drawn. */
  #reveal() {
    if (this.root.open && Date.now() < this.#until) requestAnimationFrame(() => this.root.scrollIntoView({ block: "nearest" }));
  }

  #steps(zxid, sent_ms, replied_ms) {
    const steps = [{ ms: sent_ms, who: "browser", kind: "sent", text: "request sent" }];
    const done = new Set();
    for (const { peer, fact, wall_ms } of this.#received) {
      if (fact.event === "proposed" && big(fact.first_zxid) <= zxid && zxid <= big(fact.last_zxid)) {
        steps.push({ ms: wall_ms, who: peer, kind: "proposed", text: "logged and proposed by the leader" });
      } else if (fact.event === "committed" && big(fact.zxid) >= zxid && big(fact.zxid) >> 32n === zxid >> 32n && !done.has(peer)) {
        done.add(peer);
        steps.push({ ms: wall_ms, who: peer, kind: "committed", text: "committed, applied" });
      }
    }
    steps.push({ ms: replied_ms, who: "browser", kind: "replied", text: "reply received" });
    const order = ["sent", "proposed", "committed", "replied"];
    return steps.sort((a, b) => a.ms - b.ms || order.indexOf(a.kind) - order.indexOf(b.kind));
  }
}

/** The list of steps, each with its position in time, and the time axis below it. */
function timeline(steps, began_ms) {
  const last_ms = Math.max(1, ...steps.map(({ ms }) => ms - began_ms));
  const rows = steps.map(({ ms, who, kind, text }) => {
    const elapsed = el("span", { class: "elapsed" });
    elapsed.style.width = `${(Math.max(0, ms - began_ms) / last_ms) * 100}%`;
    const lane = el("span", { class: "lane" }, elapsed, el("span", { class: `dot dot-${kind}` }));
    lane.style.setProperty("--own", colour(who === "browser" ? 0 : who));
    const name = el("b", {}, who === "browser" ? "this page" : `peer ${who}`);
    if (who !== "browser") name.style.color = colour(who);
    return el("li", { "data-kind": kind }, el("span", { class: "num dim at" }, `+${ms - began_ms} ms`), el("span", {}, name, ` ${text}`), lane);
  });
  const ends = el("div", {}, el("span", {}, "0"), el("span", {}, `${last_ms} ms`));
  return [el("ol", { class: "timeline" }, rows), el("div", { class: "time-axis dim num" }, ends)];
}
