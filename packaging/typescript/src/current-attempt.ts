/** The attempt in whose asynchronous context the code runs, as the layers below the worker know it. */

import { AsyncLocalStorage } from "node:async_hooks";

import type { Delivery } from "./generated/messages.js";

export interface CurrentAttempt {
  readonly taskId: string;
  readonly delivery: Delivery;
  /** The call as its sender wrote it, once the handler has begun. */
  readonly payload: Uint8Array;
  /** The worker. */
  readonly owner: object;
  /** The task's run, once it has used a step, a wait or `ctx.emit`. */
  readonly durable:
    { checkPlainSend(action: string, remedy: string): Promise<never> | undefined } | undefined;
  warn(event: string, message: string): void;
  onStrayError(error: unknown): void;
}

export const currentAttempt = new AsyncLocalStorage<CurrentAttempt>();
