/** Warns of the sends and signals that a replay repeats, because nothing deduplicates them. */

import { show, warnOnce } from "../text.js";
import { currentAttempt } from "../working/stray-errors.js";
import type { CallOptions } from "./options.js";

export function warnOfPlainCall(taskType: string, { taskId, unique, uniqueKey }: CallOptions): void {
  if (!taskId && !unique && !uniqueKey) warnOfPlainSend(taskType);
}

export function warnOfPlainSend(sent: string): void {
  warnIfReplaying(`sends ${sent}`, "ctx.send(name, task.s(input))");
}

export function warnOfPlainSignal(name: string, key: string | undefined): void {
  if (key === undefined) warnIfReplaying(`signals ${show(name)}`, "ctx.sendSignal(name, to, signal, value)");
}

function warnIfReplaying(action: string, remedy: string): void {
  const run = currentAttempt.getStore()?.durable;
  if (!run || run.isOver || run.isInsideStep || !run.checker.hasUnreplayedSteps) return;
  const { taskType } = run.attempt.delivery;
  warnOnce(
    `${taskType} ${action} outside a step, so every replay does that again; to do it once, use ${remedy}`,
  );
}
