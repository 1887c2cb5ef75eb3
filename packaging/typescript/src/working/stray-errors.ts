/**
 * Charges an unhandled rejection or uncaught exception to the task in whose asynchronous context it arose.
 *
 * It wraps `process.emit`. A listener would also turn off Node's handling of the host program's errors, and could
 * not keep a task's error from a listener that exits.
 */

import { currentAttempt } from "../current-attempt.js";

type Emit = (event: string, ...values: unknown[]) => boolean;

const wrappers = new WeakSet<Emit>();

/** It lasts as long as the process, because a handler may outlive its worker. Call once. */
export function interceptStrayErrors(): void {
  let emit = wrap(Reflect.get(process, "emit") as Emit);
  // Libraries such as signal-exit assign the function that they found when they were loaded.
  Object.defineProperty(process, "emit", {
    configurable: true,
    get: () => emit,
    set: (assigned: Emit) => (emit = wrappers.has(assigned) ? assigned : wrap(assigned)),
  });
}

function wrap(emit: Emit): Emit {
  const wrapper: Emit = (event, ...values) => {
    const isStray = event === "unhandledRejection" || event === "uncaughtException";
    const attempt = isStray ? currentAttempt.getStore() : undefined;
    if (!attempt) return emit.call(process, event, ...values);
    attempt.onStrayError(values[0]);
    return true;
  };
  wrappers.add(wrapper);
  return wrapper;
}
