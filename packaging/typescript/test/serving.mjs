// For the tests that need a broker at TQ_BROKER_ADDR. `make test-typescript` starts one.
import { spawn } from "node:child_process";
import { randomUUID } from "node:crypto";
import { once } from "node:events";
import { setTimeout } from "node:timers/promises";

import { App } from "tq-sdk";

/** Run handlers, in a queue of their own, until the test ends. Returns their tasks and the worker's warnings. */
export function serve(t, handlers, { replay, logger, ...options } = {}) {
  const app = new App({ sendTimeout: "2m", replay, logger }); // some tests send thousands of tasks at once
  const [queue, stop, warnings] = [randomUUID(), new AbortController(), []];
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

export const serveLeniently = (t, handlers) => serve(t, handlers, { replay: "lenient" });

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

/** Run a worker program in a process group of its own. Its source has `app`, and `task(name, handler)`. */
export function startProgram(t, source, env = {}) {
  const queue = env.QUEUE ?? randomUUID();
  const prelude = `
    import * as tq from "tq-sdk";
    const app = new tq.App();
    const task = (name, handler) => app.task(name, { queue: "${queue}" }, handler);`;
  const child = spawn(process.execPath, ["--input-type=module", "--eval", prelude + source], {
    cwd: new URL("..", import.meta.url),
    env: { ...process.env, NODE_TEST_CONTEXT: undefined, ...env },
    detached: true,
  });
  let output = "";
  for (const stream of [child.stdout, child.stderr]) stream.on("data", (data) => (output += data));
  t.after(() => child.kill("SIGKILL"));
  const app = new App();
  return {
    child,
    queue,
    exited: once(child, "exit").then(([status, signal]) => status ?? signal),
    output: () => output,
    printed: (text) => until(() => output.includes(text)),
    send: (name, input, options) => app.external(name, { queue, maxRetries: 0 }).send(input, options),
  };
}

export const reaches = (handle, status) => until(async () => (await handle.status()) === status);
