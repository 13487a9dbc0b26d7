/* global window */
// Lets a test interfere with the page's next write. With `wire.trap = "request"` that write is held back in the
// browser, and with "reply" its reply is. With "read", the reply to the next read of a value is held back instead.
// `wire.release()` then delivers what was held, and `wire.cut()` loses it.
const GET_DATA = 4;
const WRITES = [5, 7, 15]; // setData, setACL and create

const wire = (window.wire = {
  trap: null,
  socket: null,
  /** Whether the write is held, or the server has answered it. */
  isSprung: false,
  release() {
    const { socket } = wire;
    const [unsent, held] = [socket.unsent ?? [], socket.held];
    socket.unsent = socket.held = null;
    for (const data of unsent) socket.send(data);
    for (const data of held) socket.onmessage?.({ data }); // The page may have stopped listening.
  },
  cut() {
    wire.socket.close();
  },
});

window.WebSocket = class extends window.WebSocket {
  constructor(...given) {
    super(...given);
    this.addEventListener("message", (event) => {
      if (!this.held) return;
      const text = new TextDecoder().decode(event.data);
      if (text.startsWith('{"session"')) return; // A subtree operation writes only after the page has received this.
      event.stopImmediatePropagation();
      this.held.push(event.data);
      const isProgress = text.startsWith('{"progress"');
      wire.isSprung ||= this.url.endsWith("/subtree") ? !isProgress : new DataView(event.data).getInt32(0) === this.xid;
    });
  }

  send(data) {
    const view = this.url.endsWith("/client") ? new DataView(data.buffer) : null;
    const op = view?.getInt32(0) > 0 ? view.getInt32(4) : null;
    const isWrite = WRITES.includes(op) || String(data).includes('"go":true');
    if (wire.trap === "read" ? op === GET_DATA : wire.trap && isWrite) {
      Object.assign(this, { xid: view?.getInt32(0), held: [], unsent: wire.trap === "request" ? [] : null });
      Object.assign(wire, { trap: null, socket: this, isSprung: this.unsent !== null });
    }
    if (this.unsent) this.unsent.push(data);
    else super.send(data);
  }
};
