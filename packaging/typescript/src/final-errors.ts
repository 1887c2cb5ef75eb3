/** Marks the errors that no retry can cure. */

const finalErrors = new WeakSet<object>();

/** Mark an error that every replay would raise again. If it leaves the task, the task is not retried. */
export function markFinal<E extends Error>(error: E): E {
  finalErrors.add(error);
  return error;
}

export function isMarkedFinal(error: unknown): boolean {
  return finalErrors.has(error as object);
}
