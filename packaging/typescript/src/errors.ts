/** The errors that the SDK raises by itself, and the translation of the broker's. */

import { shareClasses } from "./classes.js";
import * as generated from "./generated/errors.js";
import { BadRequest, BrokerUnavailable, OutcomeUnknown } from "./generated/errors.js";
import { type Outcome, TqError } from "./tq-error.js";

export * from "./generated/errors.js";
export { type Outcome, TqError };

/** The task ended without a result. */
export class TaskFailed extends TqError {
  override name = "TaskFailed";
  override readonly code = "TASK_FAILED";
  override readonly outcome = "rejected";
  readonly taskId: string;
  /** `dead_letter`, `cancelled` or `expired`. */
  readonly status: string;
  /** Why the last attempt ended, such as `error` or `timeout`. Empty if the task never ran. */
  override readonly cause: string;
  /** The error that the task threw, if any, with its `name`, `message` and plain properties. */
  declare readonly exception?: Error & Record<string, unknown>;
  /** The worker's error text, with its stack. */
  readonly error: string;

  constructor(
    message: string,
    details: Partial<Pick<TaskFailed, "taskId" | "status" | "cause" | "exception" | "error">> = {},
  ) {
    super(message);
    this.taskId = details.taskId ?? "";
    this.status = details.status ?? "";
    this.cause = details.cause ?? "";
    this.error = details.error ?? "";
    if (details.exception) this.exception = details.exception;
  }
}

/** The task has rejected a message. */
export class Rejected extends TqError {
  override name = "Rejected";
  override readonly code = "MESSAGE_REJECTED";
  override readonly outcome = "rejected";
  /** What the task gave to `message.reject`, or why the value does not fit the task's schema. */
  readonly reason: string = this.message;
}

/** A task's input does not match its schema. */
export class InvalidInput extends BadRequest {
  override name = "InvalidInput";
  /** Each path has dots between its keys, as in `lines.0.count`. */
  issues: readonly { path: string; message: string }[] = [];
}

/** A value is encrypted, and this SDK has no keys. */
export class DecryptionFailed extends BadRequest {
  override name = "DecryptionFailed";
}

/** An offloaded value cannot be written or read. */
export class OffloadFailed extends BadRequest {
  override name = "OffloadFailed";
}

/** A result, stream, signal, call or answer did not come within its `timeout`. */
export class TimeoutError extends Error {
  override name = "TimeoutError";
}

/** So many stopped handlers have not ended that the worker has drained. Restart the process. */
export class TooManyAbandoned extends TqError {
  override name = "TooManyAbandoned";
  override readonly code = "TOO_MANY_ABANDONED";
}

const { ERROR_OF_CODE, ...brokerErrors } = generated;
shareClasses({
  ...brokerErrors,
  TqError,
  TaskFailed,
  Rejected,
  InvalidInput,
  DecryptionFailed,
  OffloadFailed,
  TimeoutError,
  TooManyAbandoned,
});

/** Build the error in a NACK or CLOSE. An unknown code is handled by its outcome. */
export function errorFromWire(fields: unknown[]): TqError {
  const [code, outcome, text, retryAfterMs, leader] = fields as [string, string?, string?, number?, string?];
  const byOutcome =
    outcome === "rejected" ? BadRequest : outcome === "unavailable" ? BrokerUnavailable : OutcomeUnknown;
  const error = new (ERROR_OF_CODE[code] ?? byOutcome)(text || code);
  error.retryAfterMs = retryAfterMs ?? 0;
  error.leader = leader ?? "";
  return error;
}

export function messageOf(error: unknown): string {
  return error instanceof Error ? error.message : String(error);
}
