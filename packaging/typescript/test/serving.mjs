// For the tests that need a broker at TQ_BROKER_ADDR. `make test-typescript` starts one.
import { randomUUID } from "node:crypto";
import { setTimeout } from "node:timers/promises";

import { App } from "tq-sdk";

/** Run handlers, in a queue of their own, until the test ends. Returns their tasks and the worker's warnings. */
export function serve(t, handlers, options = {}) {
  const [app, queue, stop, warnings] = [new App(), randomUUID(), new AbortController(), []];
  const retry = { strategy: "fixed", base: "1ms" };
  const tasks = Object.entries(handlers).map(([name, handler]) => [
    name,
    app.task(name, { queue, retry }, handler),
  ]);
  t.mock.method(process.stderr, "write", (line) => warnings.push(/"event":"(\w+)"/.exec(line)?.[1]));
  const working = app.work({ queues: [queue], signal: stop.signal, gracefulShutdownTimeout: 0, ...options });
  const drain = () => (stop.abort(), working);
  t.after(drain);
  return { ...Object.fromEntries(tasks), app, queue, drain, warnings };
}

export async function until(condition) {
  while (!(await condition())) await setTimeout(2);
}

export async function resultOf(task, input, options) {
  return (await task.send(input, options)).result();
}

export function gate() {
  let open;
  return Object.assign(new Promise((resolve) => (open = resolve)), { open });
}
