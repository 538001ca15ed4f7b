/** `luxrelay/node`: what servers need besides the client for pages. */

export { Client, type RespondOptions, type Responder } from "./server/client.js";
export { fileStore } from "./server/file-store.js";
export type { Job } from "./server/job.js";
export type { Member, MemberEvent, MemberOptions } from "./server/member.js";
export {
  type Reply,
  type ReplyContent,
  type Request,
  RequestFailedError,
  type RequestOptions,
  RequestTimeoutError,
} from "./server/requests.js";
export type { Worker, WorkOptions } from "./server/worker.js";
