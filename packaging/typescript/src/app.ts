/** The App: a set of tasks, and the connection through which they are sent. */

import { checkOptions } from "./arguments.js";
import { shareClasses } from "./classes.js";
import { type Duration, durationMs } from "./durations.js";
import { BadRequest } from "./errors.js";
import { DEFAULT_QUEUE } from "./generated/constants.js";
import { Handle } from "./sending/handle.js";
import type { CallOptions, TaskOptions } from "./sending/options.js";
import { Sender } from "./sending/sender.js";
import { type Declaration, Task } from "./sending/task.js";
import { show } from "./text.js";
import { type ConnectOptions, settingsOf } from "./transport/settings.js";
import type { Handler, WorkOptions } from "./working/context.js";
import { Worker } from "./working/worker.js";

export interface AppOptions extends ConnectOptions {
  /** The deadline of a send or another request, retries included. The default is 30 seconds. */
  sendTimeout?: Duration;
}

/** It connects on first use. An idle connection does not keep the process alive. */
export class App {
  readonly #sender: Sender;
  readonly #handlers = new Map<string, Handler<never, unknown>>();
  readonly #queues = new Set([DEFAULT_QUEUE]);
  /** The running workers, each with the promise of its end. */
  readonly #workers = new Map<Worker, Promise<void>>();

  constructor(options: AppOptions = {}) {
    checkOptions(options, ["address", "apiKey", "tls", "sendTimeout"], "App");
    this.#sender = new Sender(
      settingsOf(options, process.env),
      durationMs(options.sendTimeout ?? 30, "sendTimeout"),
    );
  }

  /** Register a handler, which `work` runs, and return its task. */
  task<Input = Record<string, unknown>, Result = unknown>(
    name: string,
    handler: Handler<Input, Result>,
  ): Task<Input, Result>;
  task<Input = Record<string, unknown>, Result = unknown>(
    name: string,
    options: TaskOptions,
    handler: Handler<Input, Result>,
  ): Task<Input, Result>;
  task(name: string, ...rest: unknown[]): Task {
    const [options, handler] = (rest.length === 1 ? [{}, ...rest] : rest) as [TaskOptions, unknown];
    if (typeof handler !== "function")
      throw new BadRequest(`the task ${show(name)} needs a function as its last argument`);
    if (this.#handlers.has(name)) throw new BadRequest(`the task ${show(name)} is already registered`);
    if (this.#workers.size)
      throw new BadRequest(`the task ${show(name)} must be registered before app.work()`);
    const task = new Task(this.#sender, name, options);
    this.#handlers.set(name, handler as Handler<never, unknown>);
    this.#queues.add(options.queue ?? DEFAULT_QUEUE);
    return task;
  }

  /** Declare a task that another program runs. `tq-admin typescript` generates these calls for a Python App. */
  external<Input = Record<string, unknown>, Result = unknown, First extends string = never>(
    name: string,
    options: CallOptions = {},
    declaration?: Declaration,
  ): Task<Input, Result, First> {
    return new Task(this.#sender, name, options, declaration);
  }

  /** Return a handle for any task, chain or group. */
  handle<Result = unknown>(id: string): Handle<Result> {
    return new Handle(this.#sender, id);
  }

  /**
   * Run the registered tasks. Resolves after a drain, which a stop signal, `tq-admin`, `drain` or `options.signal` begins.
   * It waits for an unreachable broker, and rejects if the broker refuses the worker.
   */
  async work(options: WorkOptions = {}): Promise<void> {
    if (!this.#handlers.size)
      throw new BadRequest("the App has no tasks; register them with app.task before app.work()");
    this.#sender.role = "worker";
    const worker = new Worker(this.#sender.settings, this.#handlers, [...this.#queues], options);
    const running = worker.run().finally(() => this.#workers.delete(worker));
    this.#workers.set(worker, running);
    await running;
  }

  /** Drain this App's workers. Resolves once their tasks have finished or been requeued. */
  async drain(): Promise<void> {
    for (const worker of this.#workers.keys()) worker.drain("app.drain() was called");
    await Promise.allSettled(this.#workers.values());
  }

  /** Close the connection, and reject whatever waits for it. The App connects again if it is used. */
  close(): void {
    this.#sender.close();
  }
}

shareClasses({ App });
