// One WebSocket to every peer: its frames go to the model, and the page's requests go to it.
import { decode, encode } from "./msgpack.js";

const PROTOCOL = "trioquorum.feed";
const RETRY_FIRST_MS = 500;
const RETRY_MAX_MS = 5000;
const IS_FIREFOX = globalThis.navigator?.userAgent.includes("Firefox/"); // Node.js 20 has no navigator
const FIREFOX_FAILURES_MAX = 6; // after this many failed WebSockets, Firefox's own backoff is about three seconds
const FIREFOX_RESET_MS = 65000; // Firefox resets its backoff if no WebSocket has failed for this long
const PROBE_INTERVAL_MS = 2000;
const CHOICE_TIMEOUT_MS = 60000; // long enough for a user to pick a certificate in the browser's dialog
const CATCH_UP_MS = 1500; // a peer serves at most one history request per second

/** The frames of a message: an array of maps; numbers are BigInt where a double could not hold them. */
export const framesOf = (data) => decode(new Uint8Array(data));

/** Subprotocols of a WebSocket to an admin port. */
export const protocols = (name, token) => (token ? [name, `token.${token}`] : [name]);

/** The WebSocket URL of a path on an admin port; uses TLS if the page does, as browsers require. */
export const socketUrl = (admin, path, page = location.protocol) =>
  admin.replace(/^http(s?):/, (_, s) => (s || page === "https:" ? "wss:" : "ws:")).replace(/\/$/, "") + path;

/** The URL of the admin port that served the page. A reverse proxy may serve it below a path. */
export const ownAdmin = () => new URL(".", location.href).href.replace(/\/$/, "");

const isAdmin = (admin) => typeof admin === "string" && /^https?:\/\//.test(admin);

/** The event streams of all peers. Each reconnects forever, with a backoff of up to `RETRY_MAX_MS`. */
export class Feeds {
  #model;
  #token;
  #feeds = new Map();
  #own;
  #tracing = 0;
  #stopped = false;

  /** `own` is the peer that served the page, if any; it is reached at the page's URL, which may be a proxy. */
  constructor(model, token, own = null) {
    this.#model = model;
    this.#token = token;
    this.#own = own;
  }

  /** Open an event stream to each of `peers`, `[{id, admin}]`, keeping existing ones. */
  follow(peers) {
    for (const { id, admin: told } of peers) {
      const admin = told && id === this.#own ? ownAdmin() : told;
      const known = this.#feeds.get(id);
      if (!isAdmin(admin) || known?.admin === admin || this.#stopped) continue;
      known?.close();
      this.#feeds.set(id, new Feed(id, admin, this.#token, this.#model, this));
    }
  }

  /** The admin URL of a peer, or null. */
  adminOf(id) {
    return this.#feeds.get(id)?.admin ?? null;
  }

  /** The peers whose feeds are connected. */
  heard() {
    return [...this.#feeds.values()].filter((feed) => feed.open).map((feed) => feed.id);
  }

  /** Send a request to one peer; false if it is not connected. */
  ask(id, message) {
    return this.#feeds.get(id)?.send(message) ?? false;
  }

  /** Batches of transactions are sent while any view needs them. */
  trace(on) {
    const before = this.#tracing > 0;
    this.#tracing += on ? 1 : -1;
    if (before !== this.#tracing > 0) {
      for (const feed of this.#feeds.values()) feed.send({ ask: "trace", on: this.#tracing > 0 });
    }
  }

  /** The connected peers that send no batches, because too many other pages trace them. */
  untraced() {
    return [...this.#feeds.values()].filter((feed) => feed.open && feed.isTraceRefused).map((feed) => feed.id);
  }

  get tracing() {
    return this.#tracing > 0;
  }

  /** Close all streams permanently, because a recording is being shown. */
  stop() {
    this.#stopped = true;
    for (const feed of this.#feeds.values()) feed.close();
  }
}

class Feed {
  open = false;
  isTraceRefused = false;
  #tracingAgain = null; // the timer that repeats a refused request
  #socket = null;
  #closed = false;
  #choosing = false; // a request of `#chooseCertificate` is in flight
  #retry_ms = RETRY_FIRST_MS;
  #failures = 0; // WebSockets that have closed since the last one opened
  #token;
  #model;
  #all;
  #started_ms = 0; // start time of the process that `#next_seq` belongs to
  #next_seq = 0; // sequence number of the next expected event
  #since_seq = Infinity; // sequence number of the first missing event
  #asking = null; // the timer of a scheduled history request
  #pending = false; // a history request is in flight

  constructor(id, admin, token, model, all) {
    this.id = id;
    this.admin = admin;
    this.#token = token;
    this.#model = model;
    this.#all = all;
    this.#dial();
  }

  #dial() {
    if (this.#closed) return;
    this.#model.linkIs(this.id, "dialling");
    const socket = new WebSocket(socketUrl(this.admin, "/feed"), protocols(PROTOCOL, this.#token));
    socket.binaryType = "arraybuffer";
    socket.onopen = () => {
      this.open = true;
      this.isTraceRefused = false;
      this.#failures = 0;
      this.#retry_ms = RETRY_FIRST_MS;
      if (this.#all.tracing) this.send({ ask: "trace", on: true });
      if (!this.#next_seq) this.#ask(0);
    };
    socket.onmessage = ({ data }) => {
      if (!this.#closed) this.#read(socket, data);
    };
    socket.onclose = () => {
      this.open = false;
      this.#lost();
      if (this.#closed) return;
      this.#model.linkIs(this.id, "lost");
      this.#chooseCertificate();
      setTimeout(() => this.#redial(), this.#retry_ms);
      this.#retry_ms = Math.min(this.#retry_ms * 1.6, RETRY_MAX_MS);
    };
    this.#socket = socket;
  }

  async #redial() {
    this.#failures += 1;
    if (IS_FIREFOX && this.#failures > FIREFOX_FAILURES_MAX) await this.#waitUntilLive();
    this.#dial();
  }

  /**
   * Poll the peer's `/live` until it responds. Firefox delays each WebSocket after a failed one, by up to a minute, but
   * does not delay ordinary requests. The wait is bounded, because peers up to 0.3.0 hide the response from other origins.
   */
  async #waitUntilLive() {
    const url = socketUrl(this.admin, "/live").replace(/^ws/, "http");
    const deadline_ms = performance.now() + FIREFOX_RESET_MS;
    while (!this.#closed && performance.now() < deadline_ms) {
      const response = await fetch(url, { signal: AbortSignal.timeout(RETRY_MAX_MS) }).catch(() => null);
      if (response?.ok) return;
      await new Promise((resolve) => setTimeout(resolve, PROBE_INTERVAL_MS));
    }
  }

  /**
   * Make the browser choose a client certificate for this peer, or none. If a server requests one, Chromium cancels
   * every WebSocket until an ordinary request has made that choice.
   */
  #chooseCertificate() {
    const url = socketUrl(this.admin, "/live");
    if (!url.startsWith("wss:") || this.#choosing) return;
    this.#choosing = true;
    const done = () => (this.#choosing = false);
    const options = { mode: "no-cors", credentials: "include", signal: AbortSignal.timeout(CHOICE_TIMEOUT_MS) };
    fetch(url.replace("wss:", "https:"), options).then(done, done);
  }

  /** A peer that sends an invalid frame is disconnected, and dialled again later. */
  #read(socket, data) {
    try {
      for (const frame of framesOf(data)) this.#take(frame);
    } catch (error) {
      this.#retry_ms = RETRY_MAX_MS;
      socket.close();
      throw error;
    }
  }

  #take(frame) {
    if (frame.frame === "snapshot") this.#began(frame);
    else if (frame.frame === "event" && frame.seq >= 0) this.#numbered(frame.seq);
    else if (frame.frame === "history" && frame.last) this.#pending = false;
    else if (frame.frame === "problem" && frame.what === "history") this.#missed(0);
    else if (frame.frame === "problem" && frame.what === "trace") this.#traceRefused();
    if (frame.fact?.event === "committed") this.isTraceRefused = false;
    this.#model.take(this.id, frame);
    if (frame.fact?.event === "membership_changed") this.send({ ask: "snapshot" });
  }

  /** Ask for batches again later, because another page may have been closed by then. */
  #traceRefused() {
    this.isTraceRefused = true;
    clearTimeout(this.#tracingAgain);
    this.#tracingAgain = setTimeout(() => this.send({ ask: "trace", on: this.#all.tracing }), RETRY_MAX_MS);
  }

  /** Handle a snapshot frame: the first of a stream, or one that was requested. */
  #began({ started_wall_ms, members, next_seq, past }) {
    if (past && !this.#model.hasPast(this.id, started_wall_ms)) this.send({ ask: "past" });
    if (started_wall_ms !== this.#started_ms) this.#next_seq = 0;
    this.#started_ms = started_wall_ms;
    this.#model.linkIs(this.id, "live");
    this.#all.follow(members);
    if (this.#next_seq < next_seq && !this.#pending) this.#missed(this.#next_seq, 0);
    this.#next_seq = Math.max(this.#next_seq, next_seq);
  }

  /** Detect gaps in the sequence numbers, which a disconnect or a slow page causes. */
  #numbered(seq) {
    if (seq > this.#next_seq) this.#missed(this.#next_seq);
    this.#next_seq = Math.max(this.#next_seq, seq + 1);
  }

  /** Schedule a request for the events from `since_seq` on. */
  #missed(since_seq, wait_ms = CATCH_UP_MS) {
    this.#since_seq = Math.min(this.#since_seq, since_seq);
    this.#asking ??= setTimeout(() => {
      this.#asking = null;
      this.#ask(this.#since_seq);
    }, wait_ms);
  }

  #ask(since_seq) {
    this.#pending = this.send({ ask: "history", since_seq });
    this.#since_seq = Infinity;
  }

  #lost() {
    if (this.#pending || this.#asking !== null) this.#next_seq = 0;
    clearTimeout(this.#asking);
    this.#asking = null;
    this.#pending = false;
    this.#since_seq = Infinity;
  }

  send(message) {
    if (this.#socket?.readyState !== WebSocket.OPEN) return false;
    this.#socket.send(encode(message));
    return true;
  }

  close() {
    this.#closed = true;
    this.#socket?.close();
  }
}
