/** A WebSocket for Node, which has none before version 22. */

import NodeWebSocket from "ws";

const FRAME_BYTES_MAX = 4 * 1024 * 1024;

export function openWebSocket(url: string, protocols: string[]): WebSocket {
  return new NodeWebSocket(url, protocols, { maxPayload: FRAME_BYTES_MAX }) as unknown as WebSocket;
}
