/** Ends the delays of a task and of the tasks below it early, as `tq-admin run-now` does. The clock does not move. */

import { InvalidStatus } from "../errors.js";
import { PAGE_NODES_MAX, PARKED_PREFIX, Role, State, StepKind, StepState } from "../generated/constants.js";
import type { NodeView, Step } from "../generated/messages.js";
import { idFromText, idToText } from "../ids.js";
import type { Sender } from "../sending/sender.js";
import { show, warnOnce } from "../text.js";
import { pause } from "../waiting.js";

const POLL_MS = 5;

/** @internal */
export class Delays {
  readonly #taskId: Uint8Array;
  /** The parked tasks that have had another try, since the test may have served other code meanwhile. */
  readonly #tried = new Set<string>();

  constructor(
    readonly sender: Sender,
    id: string,
    readonly signal: AbortSignal,
  ) {
    this.#taskId = idFromText(id);
  }

  /**
   * Wait until none of the tasks can run and one has a delay, and end that. Returns false if the task ends first.
   * Rejects with InvalidStatus if one is parked and none has a delay.
   */
  async skipNext(): Promise<boolean> {
    for (;;) {
      await pause(POLL_MS, this.signal);
      const request = { taskId: this.#taskId, membersMax: PAGE_NODES_MAX, nodesMax: PAGE_NODES_MAX };
      const { nodes } = await this.sender.call("GetWorkflow", request, this.signal);
      if ((nodes[0] as NodeView).state >= State.COMPLETED) return false;
      const tasks = nodes.filter(({ role, state }) => role === Role.TASK && state < State.COMPLETED);
      if (tasks.some(({ state }) => state === State.PENDING || state === State.IN_PROGRESS)) continue;
      const delayed = await this.#firstDue(tasks.filter((task) => !isParked(task)));
      if (delayed) await this.#warnOfConcurrentSleeps(delayed);
      if (delayed && (await this.#runNow(delayed))) return true;
      const parked = tasks.find(isParked);
      if (parked && !delayed) await this.#tryParked(parked);
    }
  }

  async #firstDue(tasks: NodeView[]): Promise<NodeView | undefined> {
    const dueMs = await Promise.all(tasks.map((task) => this.#dueMs(task)));
    const firstMs = Math.min(...dueMs);
    return firstMs === Infinity ? undefined : tasks[dueMs.indexOf(firstMs)];
  }

  /** A retry comes before any sleep. The timeout of a wait cannot be skipped, so it is never due. */
  async #dueMs({ taskId, state }: NodeView): Promise<number> {
    if (state === State.RETRYING) return 0;
    if (state !== State.SCHEDULED) return Infinity;
    const waits = (await this.#steps(taskId)).filter(isOpenWait);
    if (waits.length)
      return Math.min(...waits.filter(({ kind }) => kind === StepKind.SLEEP).map(({ dueMs }) => dueMs));
    const task = await this.sender.call("GetTask", { taskId, withResult: false }, this.signal);
    return task.scheduleAtMs;
  }

  /** The broker can only end all the sleeps of a task at once. */
  async #warnOfConcurrentSleeps({ taskId, taskType }: NodeView): Promise<void> {
    const sleeps = (await this.#steps(taskId)).filter(
      (step) => isOpenWait(step) && step.kind === StepKind.SLEEP,
    );
    if (sleeps.length < 2) return;
    warnOnce(
      `the concurrent sleeps of ${show(taskType)} are skipped together, so a longer one may end first;` +
        " to test which one wins, make them short and await handle.result()",
    );
  }

  async #steps(taskId: Uint8Array): Promise<Step[]> {
    const steps: Step[] = [];
    for (;;) {
      const request = { taskId, offset: steps.length, valueBytesMax: 0 };
      const page = await this.sender.call("ListSteps", request, this.signal);
      steps.push(...page.steps);
      if (steps.length >= page.total || !page.steps.length) return steps;
    }
  }

  async #tryParked(task: NodeView): Promise<void> {
    const id = idToText(task.taskId);
    if (this.#tried.has(id))
      throw new InvalidStatus(`task ${id} ${show(task.taskType)} is ${task.stateReason}`);
    this.#tried.add(id);
    await this.#runNow(task);
  }

  /** Returns false if the broker refuses, as it does once the task has started by itself. */
  async #runNow({ taskId }: NodeView): Promise<boolean> {
    try {
      await this.sender.call("UpdateTask", { taskId, runNow: true }, this.signal);
      return true;
    } catch (error) {
      if (error instanceof InvalidStatus) return false;
      throw error;
    }
  }
}

function isParked({ stateReason }: NodeView): boolean {
  return stateReason.startsWith(PARKED_PREFIX);
}

function isOpenWait({ kind, state, isAwaited, isCancelled }: Step): boolean {
  const isWait = kind !== StepKind.STEP && kind !== StepKind.COMPENSATION;
  return isWait && state === StepState.WAITING && isAwaited && !isCancelled;
}
