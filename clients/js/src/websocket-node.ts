/** A WebSocket for Node, whose own has no options for the size of a frame or the wait at its end. */

import NodeWebSocket from "ws";

/** Enough for the `subscribed` frame of a pattern, which may give the starts of 100,000 lanes. */
const FRAME_BYTES_MAX = 8 * 1024 * 1024;
/** A socket that waits for a frozen relay to confirm its end keeps the process running. */
const CLOSE_MS = 2000;

export function openWebSocket(url: string, protocols: string[]): WebSocket {
  const options = { maxPayload: FRAME_BYTES_MAX, closeTimeout: CLOSE_MS };
  return new NodeWebSocket(url, protocols, options) as unknown as WebSocket;
}
