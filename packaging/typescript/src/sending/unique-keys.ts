/** Refuses a send that its unique key has merged into a task that will not do its work. */

import { isDeepStrictEqual } from "node:util";

import { BadRequest } from "../errors.js";
import { markFinal } from "../final-errors.js";
import type { Existing, TaskSpec } from "../generated/messages.js";
import { idToText } from "../ids.js";
import { warnOnce } from "../text.js";
import { unpackCall } from "../values/calls.js";

/** The task that sends, with its payload as it was before any offloading. */
export interface Running {
  readonly delivery: { readonly taskId: Uint8Array };
  readonly payload: Uint8Array;
}

/**
 * Throws BadRequest unless the task that the broker has returned for a send can stand for that send.
 * Leave out `running` if the send only looks for a signal's receiver.
 */
export function checkHolder(sent: TaskSpec, holder: Existing, running: Running | undefined): void {
  const holderId = idToText(holder.taskId);
  if (holderId === idToText(sent.taskId)) return;
  if (holder.otherType) {
    throw new BadRequest(
      `${sent.taskType} was not sent: the ${holder.otherType} task ${holderId} holds its uniqueKey;` +
        " all task types share these keys, so include the type in the key",
    );
  }
  if (!running || holderId !== idToText(running.delivery.taskId)) return;
  const problem =
    `${sent.taskType} was not sent: the running task holds its unique key. To run it again, throw Snooze or call` +
    " ctx.continueAsNew. To continue in a new task, send that with unique: null and without a uniqueKey";
  const [input, ownInput] = [sent, running].map(({ payload }) => unpackCall(payload as Uint8Array).input);
  if (sent.delayMs || sent.scheduleAtMs || !isDeepStrictEqual(input, ownInput))
    throw markFinal(new BadRequest(problem));
  warnOnce(problem);
}
