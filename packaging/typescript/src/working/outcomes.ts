/** The errors that control what happens to a task, and what any other error means for it. */

import { checkOptions } from "../arguments.js";
import { shareClasses } from "../classes.js";
import { type Duration, durationMs } from "../durations.js";
import { describe } from "../error-text.js";
import { BadRequest, TimeoutError } from "../errors.js";
import { isMarkedFinal } from "../final-errors.js";
import { Cause, PARK_REASON_CHARS_MAX, PAUSE_ALL } from "../generated/constants.js";
import type { SettleItem } from "../generated/messages.js";
import { fitsName, show } from "../text.js";

const DELAY_MS_MAX = 365 * 86_400_000;
/** When a broker that cannot park a task runs it again. */
const UNPARKED_DELAY_MS = 60_000;

interface PauseOptions {
  /** Also pause a limit's key on all workers for the delay: the named limit, or with `true` the task's rates. */
  pause?: string | boolean;
  /** The failure of a step that is being handled. The next run calls that step again. */
  cause?: unknown;
}

/** Dead-letter the task now, even if it has retries left. */
export class Fatal extends Error {
  override name = "Fatal";
}

/** Fail this attempt, and retry `after` a delay or by the retry policy. It uses a retry. */
export class RetryLater extends Error {
  override name = "RetryLater";
  readonly delayMs: number;
  readonly pause: string;

  constructor(
    message = "the handler asked for another attempt",
    options: PauseOptions & { after?: Duration } = {},
  ) {
    if (typeof message !== "string") throw new BadRequest('write new RetryLater("why", { after: "30s" })');
    checkOptions(options, ["after", "pause", "cause"], "RetryLater");
    super(message, options);
    this.delayMs = options.after === undefined ? -1 : delayMsOf(options.after, "after");
    this.pause = pauseOf(options);
  }
}

/** Run the task again after a delay, without using a retry. */
export class Snooze extends Error {
  override name = "Snooze";
  readonly delayMs: number;
  readonly pause: string;

  constructor(delay: Duration, options: PauseOptions = {}) {
    checkOptions(options, ["pause", "cause"], "Snooze");
    super(`snoozed for ${String(delay)}`, options);
    this.delayMs = delayMsOf(delay, "the delay of Snooze");
    this.pause = pauseOf(options);
  }
}

/** The attempt has timed out, been cancelled or lost its lease. It is the reason of `ctx.signal`. */
export class Stopped extends Error {
  override name = "Stopped";
}

shareClasses({ Fatal, RetryLater, Snooze, Stopped });

/**
 * How a run has ended.
 * @internal
 */
export type Settlement = Omit<SettleItem, "taskId" | "token"> & { cause: number };

/**
 * The broker tells these apart by whether the attempt has saved its next input.
 * @internal
 */
export const SUSPENSION: Settlement = { cause: Cause.SNOOZED, delayMs: 0 };
/** @internal */
export const CONTINUATION: Settlement = { ...SUSPENSION };

export function isFinal(error: unknown): boolean {
  return error instanceof Fatal || isMarkedFinal(error);
}

const intendedFailures = new WeakSet<object>();

/** Mark the failure of a child that was cancelled or compensated, or whose code asked to end. */
export function markIntended<E extends Error>(error: E): E {
  intendedFailures.add(error);
  return error;
}

/** Whether the task's code asked to end with this error. The only final TimeoutError is that of a wait or call. */
export function isIntended(error: unknown): boolean {
  const isTimeout = error instanceof TimeoutError && isFinal(error);
  return error instanceof Fatal || isTimeout || intendedFailures.has(error as object);
}

/**
 * A final failure that the code did not ask for. It parks a task or caller that has `onExhausted: "park"`.
 * @internal
 */
export function unintended(error: string): Settlement {
  return { cause: Cause.FATAL, error, isUnintended: true };
}

/**
 * An AggregateError means what its strongest member does.
 * @internal
 */
export function settlementOf(error: unknown): Settlement {
  const members = membersOf(error);
  const requests = members.filter((each) => each instanceof Snooze || each instanceof RetryLater);
  const delay = {
    delayMs: Math.max(-1, ...requests.map((each) => each.delayMs)),
    pause: requests.find((each) => each.pause)?.pause,
  };
  if (members.some(isIntended)) return { cause: Cause.FATAL, error: describe(error) };
  if (members.some(isFinal)) return unintended(describe(error));
  if (members.every((each) => each instanceof Snooze)) return { cause: Cause.SNOOZED, ...delay };
  const awaitsRetry = requests.length === members.length;
  return { cause: Cause.ERROR, error: describe(error), ...delay, awaitsRetry };
}

/** @internal */
export function isFailure({ cause }: Settlement): boolean {
  return cause === Cause.ERROR || cause === Cause.FATAL;
}

export function isDeliberate(error: unknown): boolean {
  return membersOf(error).some(
    (each) => each instanceof Fatal || each instanceof Snooze || each instanceof RetryLater,
  );
}

/**
 * The deployment is at fault, so the task waits for another, and uses no retry.
 * @internal
 */
export function parked(reason: string): Settlement {
  const [line = ""] = reason.split("\n");
  return {
    cause: Cause.SNOOZED,
    delayMs: UNPARKED_DELAY_MS,
    error: reason,
    parkReason: line.slice(0, PARK_REASON_CHARS_MAX),
  };
}

/** @internal */
export function membersOf(error: unknown): unknown[] {
  return error instanceof AggregateError && error.errors.length ? (error.errors as unknown[]) : [error];
}

function delayMsOf(delay: Duration, name: string): number {
  const ms = durationMs(delay, name);
  if (ms > DELAY_MS_MAX) throw new BadRequest(`${name} is ${show(delay)}, which is longer than a year`);
  return ms;
}

function pauseOf({ pause = false }: PauseOptions): string {
  if (typeof pause === "boolean") return pause ? PAUSE_ALL : "";
  if (typeof pause === "string" && fitsName(pause)) return pause;
  throw new BadRequest(`pause is ${show(pause)}; it must be true or the name of a limit of the task`);
}

/**
 * Ends the run. The handler never sees it, so it cannot take one of tq's errors for a step's failure.
 * @internal
 */
export class EndRun extends Error {
  /** `isFromStore`: the object store is the cause, so it says nothing about whether the code fits. */
  constructor(
    readonly settlement: Settlement,
    readonly isFromStore = false,
  ) {
    super(settlement.error);
  }
}
