/** The caller's reference to a task, chain or group. */

import { checkInteger, checkOptions } from "../arguments.js";
import { shareClasses } from "../classes.js";
import { type Duration, durationMs } from "../durations.js";
import {
  BadRequest,
  InvalidStatus,
  OutcomeUnknown,
  TaskFailed,
  TaskNotFound,
  TimeoutError,
  TqError,
} from "../errors.js";
import { Cause, PAGE_NODES_MAX, Role, State, Status, STEP_BYTES_MAX } from "../generated/constants.js";
import type { StreamPage, TaskView } from "../generated/messages.js";
import { idFromText, idToText } from "../ids.js";
import type { Objects } from "../offload/offloader.js";
import { show } from "../text.js";
import { withLargeResult } from "../values/large-results.js";
import { pack } from "../values/pack.js";
import { mayHaveReferences } from "../values/references.js";
import { restoredException, unpack } from "../values/unpack.js";
import { pause, within } from "../waiting.js";
import { type AskOptions, messageId, Question, type MessageOptions } from "./asking.js";
import type { Abortable } from "./options.js";
import { type ReadOptions, readPublished } from "./reading.js";
import { checkPlainAsk, checkPlainSignal } from "./plain-sends.js";
import type { Sender } from "./sender.js";

/** `failed` means that the task is waiting for a retry. */
export type TaskStatus = (typeof Status)[keyof typeof Status];

export interface Progress {
  /** The completed tasks and all tasks, at any depth. A durable task counts itself and the tasks of its calls so far. */
  done: number;
  total: number;
  /** How many of them are dead-lettered, cancelled or expired. `Handle.failures` lists them. */
  failed: number;
  /** From 0 to 1: a task's latest `ctx.progress`, or else the share of completed tasks. */
  fraction: number;
  text: string;
}

export interface WaitOptions extends Abortable {
  /** How long the task has to end. By default there is no limit. */
  timeout?: Duration;
}

/** Marks a retry in a task's stream. Discard the values so far, because the task emits them from the start. */
export class Restarted {
  /** Keeps other objects with an `attempt` from being typed as markers. */
  declare private readonly isMarker: true;

  constructor(readonly attempt: number) {}
}

const [POLL_MS, REPLY_MS, RETRY_MS] = [20_000, 5_000, 100];

export class Handle<Result = unknown> {
  /** The task's id, a UUID. `app.handle(id)` makes a handle from it in any process. */
  readonly id: string;
  readonly #taskId: Uint8Array;
  readonly #sender: Sender;
  readonly #isRaw: boolean;

  /** @internal */
  constructor(sender: Sender, id: string, isRaw = false) {
    this.#taskId = idFromText(id);
    this.id = idToText(this.#taskId);
    this.#sender = sender;
    this.#isRaw = isRaw;
  }

  /** @internal */
  get isRaw(): boolean {
    return this.#isRaw;
  }

  /** Wait for the result, through any outage. Rejects with TaskFailed, TaskNotFound or TimeoutError. */
  async result(options: WaitOptions = {}): Promise<Result> {
    checkOptions(options, ["timeout", "signal"], "result");
    const timeoutMs = timeoutMsOf(options);
    const { ended, stop } = this.#sender.watches.watch(this.id);
    const task = await within(ended, timeoutMs, () => this.#late(options), options.signal)
      .finally(stop)
      .catch(async (error: unknown) => {
        const parking =
          error instanceof TimeoutError && (await this.#sender.watches.describeParking(this.id));
        throw parking ? new TimeoutError(`${error.message}, because ${parking}`) : error;
      });
    if (task.state !== State.COMPLETED) throw failureOf(task);
    const result =
      task.result &&
      (await withLargeResult(task.result, (read) => this.#sender.call("ReadResults", read, options.signal)));
    return decodeResult(
      result && (await this.#restore(result, options)),
      this.#isRaw,
      `the result of task ${this.id}`,
    ) as Result;
  }

  async status(options: Abortable = {}): Promise<TaskStatus> {
    checkOptions(options, ["signal"], "status");
    return statusOf(await this.#view(options.signal));
  }

  /**
   * With `compensate: false`, neither the task's compensations nor those of its unfinished children run.
   * Rejects with InvalidStatus if the task has ended, or if it is running and `force` is not set.
   * Cancelling a cancelled task does nothing, unless `compensate` is false, which it is too late for.
   */
  async cancel(options: Abortable & { force?: boolean; compensate?: boolean } = {}): Promise<void> {
    checkOptions(options, ["force", "compensate", "signal"], "cancel");
    const { force, compensate, signal } = options;
    if (compensate !== undefined && typeof compensate !== "boolean")
      throw new BadRequest(`compensate is ${show(compensate)}; it must be true or false`);
    try {
      await this.#sender.call("Cancel", { taskId: this.#taskId, force, compensate }, signal);
    } catch (error) {
      const mayBeRepeat =
        error instanceof OutcomeUnknown || (error instanceof InvalidStatus && compensate !== false);
      const task = mayBeRepeat && (await this.#view(options.signal).catch(() => false as const));
      if (!task || task.state !== State.CANCELLED) throw error;
    }
  }

  /** Resume a task that is dead-lettered, cancelled or parked by `onExhausted`. With `restart`, it discards its saved steps first. */
  async retry(options: Abortable & { restart?: boolean } = {}): Promise<void> {
    checkOptions(options, ["restart", "signal"], "retry");
    await this.#sender.call("Retry", { taskId: this.#taskId, restart: options.restart }, options.signal);
  }

  /** Send a value to the task's `waitForSignal` or `receive`. It is kept until the task asks for it. */
  async signal(name: string, value: unknown = null, options: MessageOptions = {}): Promise<void> {
    checkOptions(options, ["key", "signal"], "signal");
    const halt = checkPlainSignal(name, options.key);
    if (halt) return halt;
    const signalId = messageId(this.#taskId, options.key);
    const { offloader } = this.#sender;
    const objects: Objects = new Map();
    const packed = offloader.refer(
      pack(value, `the signal ${show(name)}: value`, offloader.limit(STEP_BYTES_MAX)),
      objects,
    );
    if (objects.size) await this.#sender.write(objects, options.signal);
    await this.#sender.call(
      "Signal",
      { taskId: this.#taskId, name, signalId, value: packed },
      options.signal,
    );
  }

  /**
   * Send a signal to the task's `ctx.receive`, and wait for its reply, through any outage.
   *
   * Rejects with Rejected, with NoReply if the task ends without answering, and with InvalidStatus if it has ended or
   * closed already. After a TimeoutError the task keeps the message, so ask again with the same `key`.
   */
  async ask<Reply = unknown>(
    name: string,
    value: unknown = null,
    options: AskOptions<Reply> = {},
  ): Promise<Reply> {
    const question = new Question(this.#sender, name, value, options);
    const halt = checkPlainAsk(options.key);
    if (halt) return halt;
    await question.store();
    await question.sendTo(this.id);
    return question.replyFrom(this.id);
  }

  /**
   * Get the value that the task has set with `ctx.publish`, in any status and without running the task.
   *
   * Without a value, it resolves with `default` if that is given. Otherwise it rejects with TimeoutError, or with
   * NoReply as soon as the task has ended. An unknown task always rejects with TaskNotFound.
   */
  read<Value = unknown, Default = Value>(
    name: string,
    options: ReadOptions<Value> & { default: Default },
  ): Promise<Value | Default>;
  read<Value = unknown>(name: string, options?: ReadOptions<Value>): Promise<Value>;
  read(name: string, options: ReadOptions = {}): Promise<unknown> {
    return readPublished(this.#sender, this.id, name, options);
  }

  async progress(options: Abortable = {}): Promise<Progress> {
    checkOptions(options, ["signal"], "progress");
    const { nodes } = await this.#sender.call(
      "GetWorkflow",
      { taskId: this.#taskId, membersMax: 0, countsCalls: true },
      options.signal,
    );
    const { done = 0, total = 0, failed = 0, role, state } = nodes[0] ?? {};
    const counts = { done, total, failed, fraction: total ? done / total : 1, text: "" };
    if (role !== Role.TASK) return counts;
    if (state === State.COMPLETED) return { ...counts, fraction: 1 };
    const task = await this.#view(options.signal);
    if (task.state === State.COMPLETED) return { ...counts, done: done + 1, fraction: 1 };
    return task.progress ? { ...counts, fraction: task.progress[0] / 1000, text: task.progress[1] } : counts;
  }

  /** Get the error of each task that `Progress.failed` counts, in member order, without waiting. */
  async failures(options: Abortable = {}): Promise<TaskFailed[]> {
    checkOptions(options, ["signal"], "failures");
    const found = new Map<string, TaskFailed>();
    await this.#addFailures(this.#taskId, true, found, options.signal);
    return [...found.values()];
  }

  /** A task follows those of its calls. */
  async #addFailures(
    taskId: Uint8Array,
    hasMembers: boolean,
    found: Map<string, TaskFailed>,
    signal: AbortSignal | undefined,
  ): Promise<void> {
    const read = {
      taskId,
      membersMax: PAGE_NODES_MAX,
      nodesMax: PAGE_NODES_MAX,
      countsCalls: true,
      failedOnly: true,
    };
    for (let [offset, hasMore] = [0, hasMembers]; hasMore;) {
      const [parent, ...below] = (await this.#sender.call("GetWorkflow", { ...read, offset }, signal)).nodes;
      const members = below.filter(({ depth }) => depth === 1);
      for (const member of members) {
        await this.#addFailures(member.taskId, member.failedMembers > 0, found, signal).catch(
          (error: unknown) => {
            if (!(error instanceof TaskNotFound)) throw error; // otherwise its caller has discarded it
          },
        );
      }
      offset += members.length;
      hasMore = members.length > 0 && offset < (parent?.failedMembers ?? 0);
      if (!hasMore && parent?.role !== Role.TASK) return;
    }
    const task = await this.#sender.call("GetTask", { taskId, withResult: false }, signal);
    if (task.state > State.COMPLETED) found.set(idToText(taskId), failureOf(task));
  }

  /**
   * Yield every value that the task emits, from the first, until it ends. `after` skips items, markers included.
   * Throws TaskFailed after the last value if the task did not complete.
   */
  async *stream<Value = unknown>(
    options: WaitOptions & { after?: number } = {},
  ): AsyncGenerator<Value | Restarted, void> {
    checkOptions(options, ["after", "timeout", "signal"], "stream");
    const deadline = performance.now() + timeoutMsOf(options);
    let after = checkInteger(options.after ?? 0, "after", 0, Number.MAX_SAFE_INTEGER);
    for (;;) {
      const page = await this.#readPage(after, deadline, options);
      if (page.restartedAttempt) yield new Restarted(page.restartedAttempt);
      for (const value of page.values)
        yield unpack(await this.#restore(value, options), `a value of task ${this.id}`) as Value;
      after += Number(page.restartedAttempt > 0) + page.values.length;
      if (page.state < State.COMPLETED) {
        if (performance.now() >= deadline) throw this.#late(options);
      } else if (after >= page.total) {
        if (page.state === State.COMPLETED) return;
        const task = await this.#view(options.signal);
        if (task.state > State.COMPLETED) throw failureOf(task); // otherwise it has just been retried
      }
    }
  }

  async #readPage(after: number, deadline: number, options: WaitOptions): Promise<StreamPage> {
    for (;;) {
      const waitMs = Math.ceil(Math.max(0, Math.min(POLL_MS, deadline - performance.now())));
      try {
        return await this.#sender.call(
          "ReadStream",
          { taskId: this.#taskId, after, waitMs },
          options.signal,
          waitMs + REPLY_MS,
        );
      } catch (error) {
        if (!(error instanceof TqError) || error.outcome === "rejected" || !this.#sender.hasConnected)
          throw error;
        if (performance.now() >= deadline) throw this.#late(options);
        await pause(RETRY_MS, options.signal);
      }
    }
  }

  #restore(data: Uint8Array, { signal }: Abortable): Uint8Array | Promise<Uint8Array> {
    return mayHaveReferences(data)
      ? within(this.#sender.offloader.restore(data), Infinity, Error, signal)
      : data;
  }

  #view(signal: AbortSignal | undefined): Promise<TaskView> {
    return this.#sender.call("GetTask", { taskId: this.#taskId, withResult: false }, signal);
  }

  #late({ timeout }: WaitOptions): TimeoutError {
    const hint = this.#sender.hasConnected ? "" : ", and no broker has been reached";
    return new TimeoutError(`task ${this.id} has not ended within ${show(timeout)}${hint}`);
  }
}

shareClasses({ Handle, Restarted });

/** @internal */
export function decodeResult(result: Uint8Array | null, isRaw: boolean, what: string): unknown {
  if (isRaw) return Buffer.from(result ?? []);
  return result?.length ? unpack(result, what) : null;
}

/** @internal */
export function failureOf(task: TaskView, exception = task.exception): TaskFailed {
  const [taskId, status, { stateReason, error }] = [idToText(task.taskId), statusOf(task), task];
  const attempt = task.attempts.findLast((each) => each.endedMs);
  const cause =
    Object.entries(Cause)
      .find(([, number]) => number === attempt?.cause)?.[0]
      .toLowerCase() ?? "";
  const summary = `task ${taskId} ${show(task.taskType)} is ${status}: ${stateReason}`;
  return new TaskFailed(summary.includes(error) ? summary : `${summary}\n${error}`, {
    taskId,
    status,
    cause,
    exception: restoredException(exception),
    error,
  });
}

function statusOf({ state }: TaskView): TaskStatus {
  return Status[state as keyof typeof Status];
}

function timeoutMsOf({ timeout }: WaitOptions): number {
  return timeout === undefined ? Infinity : durationMs(timeout, "timeout");
}
