/** Names the running task in a send that a full broker has refused, which lets it exceed the limit a little. */

import { currentAttempt } from "../current-attempt.js";
import type { QueueFull } from "../errors.js";
import type { Submit, SubmitWorkflow } from "../generated/messages.js";

/** A send that is refused for less time is only being slowed to the pace of the workers. */
export const WARNING_DELAY_MS = 3_000;

const warnedWorkers = new WeakSet<object>();

/** Return a send with the running task as its sender, and anything else unchanged. */
export function withSender<Request extends object>(name: string, request: Request): Request {
  const attempt = currentAttempt.getStore();
  // A call has an allowance of its own.
  const { sender, caller } = request as Partial<SubmitWorkflow>;
  if (!attempt || sender || caller || (name !== "Submit" && name !== "SubmitWorkflow")) return request;
  const { taskId, token } = attempt.delivery;
  return { ...request, sender: { taskId, token } };
}

/** Say once for each worker that even the allowance has not let a task send. */
export function warnIfFromTask(request: object, error: QueueFull): void {
  const attempt = currentAttempt.getStore();
  if (!attempt || !(request as Partial<Submit>).sender || warnedWorkers.has(attempt.owner)) return;
  warnedWorkers.add(attempt.owner);
  attempt.warn(
    "sends_refused",
    "tasks cannot send because the broker is full. If the waiting tasks send further tasks too, more workers " +
      `will not help, and the limit must be raised. The broker says: ${error.message}`,
  );
}
