/** The workflows that a task starts: the children of `ctx.call`, and compensations. */

import { BadRequest, TaskFailed } from "../../errors.js";
import { PROPAGATED, Role, State, StepKind } from "../../generated/constants.js";
import type { Step, StepRef, SubmitWorkflow, WorkflowNode } from "../../generated/messages.js";
import { idToText, isNamedId } from "../../ids.js";
import type { Objects } from "../../offload/offloader.js";
import { failureOf } from "../../sending/handle.js";
import { partsOf } from "../../sending/sender.js";
import { flatten, hasRawResult, rootOf } from "../../sending/workflows.js";
import { warnOnce } from "../../text.js";
import { restoredException } from "../../values/unpack.js";
import { type ChildRole, deriveChildKey, deriveId } from "../idempotency.js";
import type { Link } from "./link.js";

const READ_MS = 5_000;

export class Children {
  constructor(readonly link: Link) {}

  /** Submit a child, which also opens the wait for it. It starts after the task `awaitedId`, if any. */
  async call(
    caller: StepRef,
    child: unknown,
    timeoutMs: number,
    undo: unknown,
    awaitedId: Uint8Array | null,
  ): Promise<void> {
    const nodes = await this.#nodes(caller, child, "tq child");
    if (undo !== undefined || this.link.attempt.delivery.restarts) this.#warnOfNames(nodes);
    const parts = partsOf(nodes);
    const compensation =
      undo === undefined
        ? undefined
        : {
            nodes: (await this.#undoing(caller, undo, "tq child compensation")).nodes,
            isInputRaw: hasRawResult(rootOf(child, "")),
          };
    for (const part of parts) {
      const isLast = part === parts.at(-1);
      await this.link.ask("SubmitWorkflow", {
        ...part,
        caller,
        timeoutMs,
        ...(isLast && { compensation, awaitedId }),
      });
    }
  }

  /** Wait for a task that is no child. The child of this call only copies that task's result. */
  async awaitTask(caller: StepRef, awaitedId: Uint8Array, timeoutMs: number): Promise<void> {
    const parts = partsOf(flatten({ role: Role.CHAIN, members: [] }, "", false));
    for (const part of parts)
      await this.link.ask("SubmitWorkflow", { ...part, caller, timeoutMs, awaitedId });
  }

  async compensate(caller: StepRef, undo: unknown): Promise<void> {
    await this.link.save("SubmitWorkflow", {
      ...(await this.#undoing(caller, undo, "tq compensation")),
      caller,
      isCompensation: true,
    });
  }

  /** Add a `compensate` to a saved call. */
  async compensateCall(caller: StepRef, child: unknown, undo: unknown): Promise<void> {
    const isInputRaw = hasRawResult(rootOf(child, ""));
    await this.link.save("SubmitWorkflow", {
      ...(await this.#undoing(caller, undo, "tq child compensation")),
      caller,
      isCompensation: true,
      replaces: StepKind.CALL,
      isInputRaw,
    });
  }

  /** The step holds only a summary. The child has its status and stack, if the API key may read it. */
  async failure({ childId, error, value }: Step, awaitedId?: Uint8Array): Promise<TaskFailed> {
    const taskId = awaitedId ?? childId ?? new Uint8Array();
    const exception = value ?? new Uint8Array(); // the step has the one that every run gets
    const reading = this.link.attempt.owner.client.call(
      "GetTask",
      { taskId, withResult: false },
      { timeoutMs: READ_MS },
    );
    const child = await reading.catch(() => undefined);
    return child && child.state > State.COMPLETED
      ? failureOf(child, exception)
      : new TaskFailed(`task ${idToText(taskId)} failed: ${error}`, {
          taskId: idToText(taskId),
          error,
          exception: restoredException(exception),
        });
  }

  #warnOfNames(nodes: WorkflowNode[]): void {
    for (const { task } of nodes.filter((node) => isNamedId(node.task.taskId))) {
      warnOnce(
        `${this.link.attempt.delivery.taskType} calls ${task.taskType} by a name. Starting over deletes that child,` +
          " and the next one of that name has the same idempotency keys, so its charges are skipped, even after a" +
          " refund; call the child without a name, or put ctx.restarts in the name",
      );
    }
  }

  /** The work may be done by now, so an option that a workflow cannot have is no reason to refuse it. */
  async #undoing(caller: StepRef, undo: unknown, role: ChildRole): Promise<SubmitWorkflow> {
    const nodes = await this.#nodes(caller, undo, role);
    for (const node of nodes.filter(({ task }) => task.uniqueKey || task.flow?.debounceMs)) {
      const { task } = node;
      this.link.attempt.warn(
        "compensation_option_ignored",
        `${task.taskType} is sent once, since a compensation cannot be unique or debounced`,
      );
      const flow = task.flow && { ...task.flow, debounceMs: 0, debounceKey: "", debounceMaxWaitMs: 0 };
      node.task = { ...task, uniqueKey: "", uniqueTtlMs: 0, flow };
    }
    const [part, other] = partsOf(nodes);
    if (!part || other)
      throw new BadRequest(
        "a compensation can have 1,000 tasks and 1 MiB; use one task that calls the others",
      );
    return part;
  }

  /** The missing ids follow from the step, so that its tasks keep their idempotency keys in a repeat. */
  async #nodes(caller: StepRef, workflow: unknown, role: ChildRole): Promise<WorkflowNode[]> {
    const { delivery, metadata, owner } = this.link.attempt;
    const root = rootOf(workflow, role === "tq child" ? "the child" : "the compensation");
    const hasInput = role === "tq child compensation";
    const key = deriveChildKey(role, delivery, caller);
    // The headers of a trace describe one task.
    const headers = ["traceparent", "tracestate", ...(delivery.metadata[PROPAGATED]?.split(",") ?? [])];
    const inherited = Object.fromEntries(
      Object.entries(metadata).filter(([name]) => !headers.includes(name)),
    );
    const { transfers } = this.link;
    const objects: Objects = new Map();
    const nodes = transfers.offloader.referNodes(
      flatten(root, owner.client.settings.namespace, hasInput, {}, (number) => deriveId(key, number)),
      objects,
    );
    await transfers.write(this.link.attempt, objects);
    return nodes.map((node) =>
      node.role
        ? node
        : { ...node, task: { ...node.task, metadata: { ...inherited, ...node.task.metadata } } },
    );
  }
}
