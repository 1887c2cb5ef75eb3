/** Waits that give up early. */

import { startTimer } from "./durations.js";

/** Wait for `promise`, unless `ms` pass, which rejects with `late()`, or `signal` aborts. It keeps the process alive. */
export function within<T>(
  promise: Promise<T>,
  ms: number,
  late: () => Error,
  signal?: AbortSignal,
): Promise<T> {
  return new Promise((resolve, reject) => {
    const finish =
      <V>(settle: (value: V) => void) =>
      (value: V): void => {
        stopTimer();
        stopListening?.();
        settle(value);
      };
    const stopTimer = startTimer(() => finish(reject)(late()), ms);
    const stopListening = signal && onAbort(signal, () => finish(reject)(signal.reason));
    promise.then(finish(resolve), finish(reject));
  });
}

/** Like `timers/promises.setTimeout`, but an abort rejects with the signal's own reason. `wake` ends it early. */
export function pause(ms: number, signal?: AbortSignal, wake?: Promise<unknown>): Promise<void> {
  return new Promise((resolve, reject) => {
    const finish = (): void => {
      stopTimer();
      stopListening?.();
      resolve();
    };
    const stopTimer = startTimer(finish, ms);
    void wake?.then(finish);
    const stopListening =
      signal &&
      onAbort(signal, () => {
        stopTimer();
        reject(signal.reason);
      });
  });
}

const callbacksOf = new WeakMap<AbortSignal, Set<() => void>>();

/** Call back once the signal has aborted. Many requests may share a signal, and Node warns of ten listeners. */
export function onAbort(signal: AbortSignal, callback: () => void): () => void {
  if (signal.aborted) queueMicrotask(callback);
  const callbacks = callbacksOf.get(signal) ?? new Set();
  if (!callbacksOf.has(signal)) {
    callbacksOf.set(signal, callbacks);
    signal.addEventListener("abort", () => callbacks.forEach((each) => each()), { once: true });
  }
  callbacks.add(callback);
  return () => callbacks.delete(callback);
}
