/**
 * Charges an unhandled rejection or uncaught exception to the task in whose asynchronous context it arose.
 *
 * It wraps `process.emit`. A listener would also turn off Node's handling of the host program's errors, and could
 * not keep a task's error from a listener that exits.
 */

import { AsyncLocalStorage } from "node:async_hooks";

import type { Attempt } from "./attempt.js";

export const currentAttempt = new AsyncLocalStorage<Attempt>();

/** It lasts as long as the process, because a handler may outlive its worker. Call once. */
export function interceptStrayErrors(): void {
  const emit = process.emit.bind(process) as (event: string, ...values: unknown[]) => boolean;
  process.emit = ((event: string, ...values: unknown[]): boolean => {
    const isStray = event === "unhandledRejection" || event === "uncaughtException";
    const attempt = isStray ? currentAttempt.getStore() : undefined;
    if (!attempt) return emit(event, ...values);
    attempt.onStrayError(values[0]);
    return true;
  }) as typeof process.emit;
}
