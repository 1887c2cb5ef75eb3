/** What a worker does to the process that it runs in: its signals, its standard streams and its exit. */

import { setImmediate, setTimeout } from "node:timers/promises";

import { STOP_SIGNALS, watchCommands } from "./commands.js";
import { interceptStrayErrors } from "./stray-errors.js";

/** Marks the signal listeners of workers, in every copy of this package. */
const IS_WORKER = Symbol.for("tq-sdk.worker");
/**
 * How long the program has for its own clean-up while a handler whose task was given back is still running. The
 * manual tells platforms to allow 15 s beyond the drain.
 */
export const EXIT_MS = 10_000;
const POLL_MS = 250;
/** npm passes on a signal that its whole process group has got, so a repeat within this time is the same request. */
const REPEAT_MS = 100;

let isPrepared = false;

export function prepareProcess(): void {
  if (isPrepared) return;
  isPrepared = true;
  interceptStrayErrors();
  watchCommands();
  // Whatever stops a worker often closes its terminal or ends the reader of its output.
  for (const stream of [process.stdout, process.stderr]) {
    stream.on("error", (error: NodeJS.ErrnoException) => {
      if (error.code !== "EPIPE" && error.code !== "EIO" && stream.listenerCount("error") === 1) throw error;
    });
  }
}

/**
 * SIGHUP and SIGQUIT are left to the program if it listens for them. Returns a function that stops listening, once
 * no repeat of a signal can kill the process any more.
 */
export function onStopSignal(callback: (name: NodeJS.Signals) => void): () => Promise<void> {
  const recent = new Map<NodeJS.Signals, Promise<unknown>>();
  const listener = (name: NodeJS.Signals): void => {
    const isOwned = name === "SIGTERM" || name === "SIGINT";
    if (recent.has(name) || !(isOwned || process.listeners(name).every((each) => IS_WORKER in each))) return;
    // If the event loop was blocked, a repeat that came in time is delivered between the timer and the immediate.
    const forgetting = setTimeout(REPEAT_MS)
      .then(() => setImmediate())
      .then(() => recent.delete(name));
    recent.set(name, forgetting);
    callback(name);
  };
  Object.assign(listener, { [IS_WORKER]: true });
  for (const name of STOP_SIGNALS) process.on(name, listener);
  return async () => {
    if (recent.size) await Promise.all(recent.values());
    for (const name of STOP_SIGNALS) process.off(name, listener);
  };
}

/**
 * Nothing else can stop a handler that ignores its signal. The program's time begins once every worker of the
 * process has drained.
 */
export function exitUnlessEnded(haveHandlersEnded: () => boolean, onExit: () => void): void {
  let exitAtMs = performance.now() + EXIT_MS;
  const timer = setInterval(() => {
    if (haveHandlersEnded()) {
      clearInterval(timer);
    } else if (process.listeners("SIGTERM").some((each) => IS_WORKER in each)) {
      exitAtMs = performance.now() + EXIT_MS;
    } else if (performance.now() >= exitAtMs) {
      onExit();
      process.exit();
    }
  }, POLL_MS).unref();
}
