// The tree browser: a real client session, so ACLs count and watches fire.
import { Logins } from "../net/login.js";
import { Session } from "../net/session.js";
import { encoded } from "../model/bytes.js";
import { asAddress, ofAddress, parentOf } from "../model/paths.js";
import { addressOf } from "../model/quorum.js";
import { OPEN_ACL } from "./acl.js";
import { BranchList } from "./branches.js";
import { el } from "./dom.js";
import { Follower } from "./follow.js";
import { NodeView } from "./node.js";
import { askPastOfAll } from "../net/past.js";
import { pathField, searchField } from "./search.js";
import { StaleNote } from "./stale_note.js";
import { styled } from "./event_text.js";

const CHILDREN_CHANGED = 4; // the type of an event
const EPHEMERAL_SEQUENTIAL = 3; // the flags of a create request
const TRACED_PREFIX = "/traced-";
const CONNECT_POLL_MS = 200;
const NOT_PRIVATE = "The password was not sent: a SASL login needs HTTPS or loopback. Give the admin port an https:// address, or use an SSH tunnel.";

export function mount(root, context) {
  const { model, feeds, peersInfo, token, toast } = context;
  styled("/views/tree.css");
  const via = el("select", { "aria-label": "Peer to connect to" });
  const status = el("span", { class: "dim at-session", role: "status" });
  const detail = el("div", { class: "znode" });
  const news = el("ol", { class: "watch-news", "aria-live": "polite" });
  let session = null;
  const logins = new Logins(token, peersInfo.local);
  const usablePeers = () => feeds.heard().filter((id) => !logins.entered.sasl.length || logins.isPrivate(feeds.adminOf(id)));
  const ask = (question) => {
    const others = usablePeers().filter((id) => id !== session.peer).map((id) => feeds.adminOf(id));
    return askPastOfAll(feeds.adminOf(session.peer), others, logins, question);
  };
  const options = () => {
    const hosts = model.members.filter(({ client }) => client?.startsWith("tcp:")).map(addressOf);
    return hosts.length ? ["--ensemble", hosts.join(",")] : ["--admin", feeds.adminOf(session.peer)];
  };

  const node = new NodeView(detail, new Follower(model, feeds, peersInfo), {
    toast,
    changed: (path) => list.again(path),
    gone: (path) => list.again(parentOf(path)),
  }, peersInfo.digest, ask, options);
  const field = pathField(() => session, (path) => list.reveal(path));
  let at = null; // the node named in the URL
  const list = new BranchList(() => session, (path) => {
    node.show(path);
    field.is(path);
    if (path === at) return;
    at = path;
    location.hash = `tree${asAddress(path)}`;
  }, toast);
  const search = searchField(() => session, list.root, (path) => list.reveal(path), toast);

  const choose = (failed) => {
    const ids = usablePeers();
    const wanted = Number(via.value);
    const others = ids.filter((each) => each !== failed);
    const isWell = (each) => model.state(each).serving && !model.stalenessNow(each);
    const id = ids.includes(wanted) ? wanted : others.find(isWell) ?? others[0] ?? ids[0];
    return id === undefined ? null : [id, feeds.adminOf(id)];
  };
  const begin = () => {
    session = new Session(choose, logins);
    session.addEventListener("state", () => {
      const connected = session.state === "connected";
      status.textContent = connected ? `session 0x${session.id.toString(16)} at peer ${session.peer}` : session.refusal || session.state;
      if (!connected) return;
      list.refresh();
      node.again();
    });
    session.addEventListener("watch", ({ detail: fired }) => {
      node.fired(fired, news);
      list.changed(fired.type === CHILDREN_CHANGED ? fired.path : parentOf(fired.path));
    });
    node.session = session;
  };
  const trace = new Follower(model, feeds);
  /**
   * Write `text` to a new znode once the session is connected, and show the trace above the tree. The znode is
   * sequential, so that it never replaces another, and ephemeral, so that it is deleted with the page's session.
   */
  context.traceWrite = async (text) => {
    if (session?.state !== "connected") {
      setTimeout(() => context.traceWrite(text), CONNECT_POLL_MS);
      return;
    }
    const sent_ms = Date.now();
    try {
      const { path, zxid } = await session.create(TRACED_PREFIX, encoded(text), EPHEMERAL_SEQUENTIAL, OPEN_ACL);
      trace.root.open = true;
      trace.follow(path, zxid, sent_ms, Date.now());
      list.again("/");
    } catch (error) {
      if (!("code" in error)) throw error;
      toast(`Cannot create a znode to follow: ${error.message}`);
    }
  };

  root.append(
    trace.root,
    staleTreeNote(model, () => session),
    el("div", { class: "row" }, field.root, search.root, login(() => session, logins, peersInfo.sasl, toast)),
    el("div", { class: "browser" }, el("div", { class: "left" }, list.root, search.results),
      el("div", { class: "right" }, detail, el("div", { class: "watches" }, el("h3", {}, "Watches that fired"), news))),
    el("div", { class: "row foot" }, el("label", {}, "At ", via), status));

  let known = "";
  model.addEventListener("change", () => {
    const ids = model.members.map(({ id }) => id);
    if (known === ids.join()) return;
    known = ids.join();
    via.replaceChildren(el("option", { value: 0 }, "any peer"), ...ids.map((id) => el("option", { value: id }, `peer ${id}`)));
  });
  via.addEventListener("change", () => {
    session?.close();
    if (session) begin();
  });
  addEventListener("beforeunload", (event) => { if (node.hasUnsaved) event.preventDefault(); });
  return {
    shown(visible, address) {
      if (visible && !session && !model.recording) begin();
      const path = ofAddress(address);
      if (visible && session && path !== null && path !== at) {
        at = path;
        list.reveal(path);
      }
      if (model.recording) status.textContent = "a recording holds no znode data";
    },
  };
}

/** A warning that appears while the session cannot read current znodes. */
function staleTreeNote(model, session) {
  const note = new StaleNote();
  let hasConnected = false; // no znodes are shown before the first connection
  model.addEventListener("change", () => {
    const isConnected = session()?.state === "connected";
    hasConnected ||= Boolean(session()?.id);
    const staleness = isConnected && model.stalenessNow(session().peer);
    if (!hasConnected) return;
    if (model.recording) note.show("These znodes are not part of the recording, and may be outdated.");
    else if (!isConnected) note.show("These znodes may be outdated, because the page's session is disconnected.");
    else note.show(staleness && `These znodes may be outdated, because they come from peer ${session().peer} (${staleness}).`);
  });
  return note.root;
}

function login(session, logins, hasSasl, toast) {
  const scheme = el("select", { "aria-label": "Kind of login", id: "login-scheme" }, el("option", { value: "sasl" }, "SASL"), el("option", {}, "digest"));
  scheme.value = hasSasl ? "sasl" : "digest";
  const field = el("input", { type: "password", placeholder: "user:password", "aria-label": "User and password", autocomplete: "off", id: "login", size: 14 });
  const form = el("form", { class: "row login" }, scheme, field, el("button", {}, "Log in"));
  form.addEventListener("submit", async (event) => {
    event.preventDefault();
    if (scheme.value === "sasl" && !logins.isPrivate(location.origin)) return toast(NOT_PRIVATE);
    try {
      await session().login(scheme.value, field.value);
      field.value = "";
      toast("Logged in; the permissions of this login now apply.");
    } catch (error) {
      toast(error.message);
    }
  });
  return form;
}
