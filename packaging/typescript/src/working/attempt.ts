/** One lease of a task: it runs the handler, enforces the timeout, and is settled exactly once. */

import { startTimer } from "../durations.js";
import { DecryptionFailed, messageOf, OffloadFailed } from "../errors.js";
import {
  Cause,
  FAILED_STEPS_MAX,
  INPUT_NAME,
  PAYLOAD_BYTES_MAX,
  PROGRESS_CHARS_MAX,
  RESTARTS,
} from "../generated/constants.js";
import type { Delivery } from "../generated/messages.js";
import { idToText } from "../ids.js";
import { shorten, show, warnOnce } from "../text.js";
import type { Client } from "../transport/client.js";
import { type Call, unpackCall } from "../values/calls.js";
import { pack } from "../values/pack.js";
import { deferred } from "../waiting.js";
import { excuseFailure } from "./commands.js";
import type { Context, Handler } from "./context.js";
import * as calls from "./durable/calls.js";
import { Run } from "./durable/run.js";
import { describe } from "./error-text.js";
import { log } from "./log.js";
import { isFailure, type Settlement, settlementOf, Stopped } from "./outcomes.js";
import { currentAttempt } from "./stray-errors.js";

const WARNINGS_MAX = 20;
/** How long a stopped handler keeps its slot. */
const GRACE_MS = 5_000;
/** The same for a cancelled durable task. The broker waits this long for its steps and compensations. */
const DURABLE_GRACE_MS = 60_000;

export interface AttemptOwner {
  readonly client: Client;
  readonly isDraining: boolean;
  /** By `performance.now`, or infinity. */
  readonly drainBeganMs: number;
  settle(attempt: Attempt, settlement: Settlement): void;
  onReport(attempt: Attempt): void;
  /** The handler has not ended in its grace period. */
  onOverdue(attempt: Attempt): void;
}

export class Attempt {
  readonly taskId: string;
  /** The latest `ctx.progress`, in thousandths. */
  report: [number, string] | undefined;
  /** Set once the attempt must stop. */
  stopped: Stopped | undefined;
  #abort: AbortController | undefined;
  #durable: Run | undefined;
  readonly #ended = deferred<Settlement>();
  #thrown: { error: unknown } | undefined;
  #graceTimer: NodeJS.Timeout | undefined;
  #warnings: Set<string> | undefined;
  #hasHandlerEnded = false;
  #hasStrayError = false;
  #isSettled = false;
  readonly #stopTimer: () => void;

  constructor(
    readonly delivery: Delivery,
    readonly handler: Handler<never, unknown>,
    readonly owner: AttemptOwner,
  ) {
    this.taskId = idToText(delivery.taskId);
    this.#stopTimer = startTimer(() => this.#timeOut(), delivery.timeoutMs);
  }

  get isStopped(): boolean {
    return this.stopped !== undefined;
  }

  /** Without tq's own entries, which describe one task. */
  get metadata(): Record<string, string> {
    return Object.fromEntries(
      Object.entries(this.delivery.metadata).filter(([name]) => !name.startsWith("tq.")),
    );
  }

  /** Created on first use, because that costs more than the rest of an attempt. */
  get signal(): AbortSignal {
    this.#abort ??= new AbortController();
    if (this.stopped) this.#abort.abort(this.stopped);
    return this.#abort.signal;
  }

  /** Resolves when the handler has ended, or a wait has ended its run. */
  async run(): Promise<void> {
    const invoking = currentAttempt.run(this, () => this.#invoke(this.#ended.resolve));
    let settlement = await this.#ended.promise;
    if (isFailure(settlement)) settlement = (await excuseFailure(this, this.#thrown?.error)) ?? settlement;
    // The broker waits for a cancelled attempt, so that it can still save its step and register a compensation.
    if (this.stopped) settlement = { cause: Cause.CANCELLED };
    if (this.#hasStrayError) this.stop("an error of the task was not handled");
    this.#settle(settlement);
    if (this.#hasStrayError && !this.#durable) await invoking;
    clearTimeout(this.#graceTimer);
  }

  /** Fail the attempt with an unhandled rejection or uncaught exception, unless its outcome is decided. */
  onStrayError(error: unknown): void {
    const settlement = settlementOf(error);
    const isOpen = !(this.#hasHandlerEnded || this.#hasStrayError || this.stopped);
    if (isOpen && (this.#durable?.onStrayError(settlement, error) ?? true)) {
      this.#hasStrayError = true;
      this.#thrown = { error };
      if (!this.#durable) this.#ended.resolve(settlement);
    } else {
      this.warn(
        "stray_error",
        `an error was not handled, and came too late to fail its task: ${describe(error)}`,
      );
    }
  }

  /** Give the task back without using a retry. */
  requeue(): void {
    this.#abandon("the worker is stopping", { cause: this.stopped ? Cause.CANCELLED : Cause.RELEASED });
  }

  stop(reason: string): void {
    if (this.stopped || this.#isSettled) return;
    this.stopped = new Stopped(reason);
    this.#startGrace(this.#durable ? DURABLE_GRACE_MS : GRACE_MS);
    // An error of one of the signal's listeners is the task's.
    currentAttempt.run(this, () => this.#abort?.abort(this.stopped));
    this.#durable?.onStopped(this.stopped);
  }

  warn(event: string, message: string): void {
    const warnings = (this.#warnings ??= new Set());
    if (warnings.size === WARNINGS_MAX || warnings.has(message)) return;
    warnings.add(message);
    log("warning", event, message, this.#fields());
  }

  #startGrace(ms: number): void {
    clearTimeout(this.#graceTimer);
    this.#graceTimer = setTimeout(() => {
      this.#settle({ cause: Cause.CANCELLED });
      this.owner.onOverdue(this);
    }, ms).unref();
  }

  #timeOut(): void {
    const error = `the attempt timed out after ${this.delivery.timeoutMs / 1000} s`;
    this.#abandon(error, { cause: Cause.TIMEOUT, error });
  }

  /** Settle now, although the handler may still be running. */
  #abandon(reason: string, settlement: Settlement): void {
    if (this.#isSettled) return;
    this.stop(reason);
    this.#startGrace(GRACE_MS);
    this.#settle(settlement);
  }

  #settle(settlement: Settlement): void {
    if (this.#isSettled) return;
    this.#isSettled = true;
    this.#stopTimer();
    if (isFailure(settlement) || settlement.cause === Cause.TIMEOUT)
      log("warning", "task_failed", settlement.error ?? "", this.#fields());
    const isDone = settlement.cause === Cause.DONE;
    this.owner.settle(this, isDone ? settlement : { ...settlement, ...this.#reports() });
  }

  /** What an attempt that did not complete says about how far it got. */
  #reports(): Pick<Settlement, "progress" | "failedSteps"> {
    const failedSteps = [...(this.#durable?.replay.unsaved ?? [])].slice(0, FAILED_STEPS_MAX);
    return { progress: this.report, failedSteps };
  }

  async #invoke(end: (settlement: Settlement) => void): Promise<void> {
    let call: Call;
    try {
      call = unpackCall(this.delivery.payload);
    } catch (error) {
      const isTemporary = error instanceof DecryptionFailed || error instanceof OffloadFailed; // a Python worker may read it
      end({
        cause: isTemporary ? Cause.ERROR : Cause.FATAL,
        error: `${(error as Error).name}: ${messageOf(error)}`,
      });
      return;
    }
    const durable = (): Run => (this.#durable ??= new Run(this, end));
    if (this.delivery.savedSteps && !(await durable().load())) return;
    const inputName = this.delivery.metadata[INPUT_NAME];
    const input = inputName ? { ...call.input, [inputName]: call.previous } : call.input;
    // A replay may skip the step that read it.
    let isPreviousUnread = call.previous != null && !inputName && !this.delivery.savedSteps;
    const previous = (): unknown => {
      isPreviousUnread = false;
      return call.previous;
    };
    let settlement: Settlement;
    try {
      settlement = completion(
        await this.handler(input as never, new AttemptContext(this, previous, durable)),
      );
      if (isPreviousUnread) warnOfUnreadPrevious(this.delivery.taskType);
    } catch (error) {
      settlement = settlementOf(error);
      this.#thrown ??= { error };
    }
    this.#hasHandlerEnded = true;
    if (this.#durable) this.#durable.onHandlerEnded(settlement, this.#thrown);
    else end(settlement);
  }

  #fields(): Record<string, unknown> {
    const { taskType, attempt } = this.delivery;
    return { task_id: this.taskId, task_type: taskType, attempt };
  }
}

function completion(result: unknown): Settlement {
  try {
    return { cause: Cause.DONE, result: pack(result, "result", PAYLOAD_BYTES_MAX) };
  } catch (error) {
    return { cause: Cause.FATAL, error: describe(error) }; // a retry would repeat the work and fail alike
  }
}

function warnOfUnreadPrevious(taskType: string): void {
  warnOnce(
    `the task ${show(taskType)} ignored the result of the task before it, which is not in its input; ` +
      'read ctx.previous, or send the task with si (over REST, with "input": "none")',
  );
}

/** Its methods are properties, so that a handler can destructure them. */
class AttemptContext implements Context {
  readonly taskId: string;
  readonly taskType: string;
  readonly queue: string;
  readonly attempt: number;
  readonly maxRetries: number;
  readonly restarts: number;
  readonly token: number;
  readonly #attempt: Attempt;
  readonly #previous: () => unknown;
  readonly #run: () => Run;

  constructor(attempt: Attempt, previous: () => unknown, run: () => Run) {
    const { delivery } = attempt;
    this.taskId = attempt.taskId;
    this.taskType = delivery.taskType;
    this.queue = delivery.queue;
    this.attempt = delivery.attempt;
    this.maxRetries = delivery.maxRetries;
    this.restarts = delivery.restarts + (Number(delivery.metadata[RESTARTS]) || 0);
    this.token = delivery.token;
    this.#attempt = attempt;
    this.#previous = previous;
    this.#run = run;
  }

  get previous(): unknown {
    return this.#previous();
  }

  get signal(): AbortSignal {
    return this.#attempt.signal;
  }

  get draining(): boolean {
    return this.#attempt.owner.isDraining;
  }

  get metadata(): Record<string, string> {
    return this.#attempt.metadata;
  }

  readonly step = ((name: string, work: () => unknown) =>
    calls.step(this.#run(), name, work)) as Context["step"];
  readonly sleep = ((name, until, options) =>
    calls.sleep(this.#run(), name, until, options)) as Context["sleep"];
  readonly call = ((name, child, options) =>
    calls.call(this.#run(), name, child, options)) as Context["call"];
  readonly waitForSignal = ((name, options) =>
    calls.waitForSignal(this.#run(), name, options)) as Context["waitForSignal"];
  readonly compensate = ((name, undo) => calls.compensate(this.#run(), name, undo)) as Context["compensate"];
  readonly emit: Context["emit"] = (value) => this.#run().emit(value);

  readonly progress: Context["progress"] = (fraction, text = "") => {
    const attempt = this.#attempt;
    if (!(fraction >= 0 && fraction <= 1))
      attempt.warn("progress_invalid", `ctx.progress takes a fraction from 0 to 1, not ${show(fraction)}`);
    const shown = typeof text === "string" ? text : show(text);
    attempt.report = [
      Math.round(Math.min(1, Math.max(0, fraction) || 0) * 1000),
      shorten(shown, PROGRESS_CHARS_MAX).toWellFormed(),
    ];
    attempt.owner.onReport(attempt);
  };
}
