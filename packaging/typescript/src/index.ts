export { App, type AppOptions, type HandlerOptions } from "./app.js";
export type { Duration, Time } from "./durations.js";
export {
  AuthenticationFailed,
  BadRequest,
  BrokerUnavailable,
  DecryptionFailed,
  InvalidInput,
  InvalidStatus,
  NamespaceNotFound,
  NoReply,
  NotLeader,
  OffloadFailed,
  type Outcome,
  OutcomeUnknown,
  PayloadTooLarge,
  PermissionDenied,
  ProtocolError,
  QueueFull,
  RateLimited,
  Rejected,
  StoreDamaged,
  TaskFailed,
  TaskNotFound,
  TimeoutError,
  TooManyAbandoned,
  TooManyConnections,
  TqError,
  Unsupported,
} from "./errors.js";
export { directoryStore, type ObjectStore, type OffloadOptions, s3Store } from "./offload/stores.js";
export type { AskOptions, DeliveryOptions, MessageOptions } from "./sending/asking.js";
export type { ChainMismatch } from "./sending/chain-types.js";
export type { Breaker, Concurrency, Debounce, Rate } from "./sending/flow.js";
export { Handle, type Progress, Restarted, type TaskStatus, type WaitOptions } from "./sending/handle.js";
export type { CallOptions, Retry, TaskOptions } from "./sending/options.js";
export type { ReadOptions } from "./sending/reading.js";
export type { ScheduleOptions } from "./sending/schedules.js";
export { type SendOptions, Task } from "./sending/task.js";
export { chain, group, type SharedOptions, Workflow, type WorkflowOptions } from "./sending/workflows.js";
export type { TlsOptions } from "./transport/settings.js";
export type { Saved } from "./values/saved.js";
export type { Schema } from "./values/schemas.js";
export type {
  Context,
  Handler,
  HandlerContext,
  Middleware,
  ProbeOptions,
  ReceiveOptions,
  TaskContext,
  WorkOptions,
} from "./working/context.js";
export type { Logger } from "./working/log.js";
export type { Message, MessageOf, SignalSchemas } from "./working/message.js";
export { Fatal, RetryLater, Snooze, Stopped } from "./working/outcomes.js";

// npm only warns of `engines`, and an older Node would fail later, perhaps in the middle of a task.
if (Number.parseInt(process.versions.node) < 26)
  throw new Error(`tq-sdk needs Node 26 or newer, but this is Node ${process.versions.node}; upgrade Node`);
