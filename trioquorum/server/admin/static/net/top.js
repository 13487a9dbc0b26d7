// Fetches the load statistics of a peer from its admin port.
import { protocols } from "./feed.js";
import { socketUrl } from "./routes.js";

const TIMEOUT_MS = 5000;

/** The response of `/commands/top`, or `{error}`. It comes over a WebSocket, which other peers' pages may open too. */
export function askTop(admin, token) {
  return new Promise((resolve) => {
    const socket = new WebSocket(socketUrl(admin, "/top"), protocols("trioquorum.top", token));
    const end = (reply) => {
      clearTimeout(timer);
      socket.close();
      resolve(reply);
    };
    const timer = setTimeout(() => end({ error: "no response in time." }), TIMEOUT_MS);
    socket.binaryType = "arraybuffer";
    socket.onmessage = ({ data }) => end(JSON.parse(new TextDecoder().decode(data)));
    socket.onclose = () => end({ error: "no response." });
  });
}
