/** Waits for tasks to end. Any number of them share one subscription, which is renewed on each connection. */

import { BrokerUnavailable, TaskNotFound, TqError } from "../errors.js";
import { BATCH_ITEMS_MAX, PARKED_PREFIX } from "../generated/constants.js";
import type { TaskView } from "../generated/messages.js";
import { idFromText, idToText } from "../ids.js";
import { escapeControls, warnOnce } from "../text.js";
import type { Client } from "../transport/client.js";
import { pause } from "../waiting.js";

const RETRY_MS = 500;
/** This often, one of the tasks is looked at in turn, to tell its caller if it is parked. */
const PARKED_CHECK_MS = 3_000;
const CHECK_REPLY_MS = 1_000;
/** This part of a reason changes with every try. */
const NEXT_TRY = /; next try: .*/s;

export class Watches {
  readonly #waiters = new Map<string, Set<PromiseWithResolvers<TaskView>>>();
  readonly #unsent = new Set<string>();
  #isSending = false;
  #checkTimer: NodeJS.Timeout | undefined;

  constructor(
    readonly client: Client,
    readonly timeoutMs: number,
  ) {
    client.onDisconnect = () => this.#subscribe(this.#waiters.keys());
  }

  /** Call `stop` when the task is no longer wanted. */
  watch(id: string): { ended: Promise<TaskView>; stop: () => void } {
    const waiter = Promise.withResolvers<TaskView>();
    const waiters = this.#waiters.get(id) ?? new Set();
    this.#waiters.set(id, waiters.add(waiter));
    this.#subscribe([id]);
    this.#checkTimer ??= setTimeout(() => void this.#checkNext(), PARKED_CHECK_MS).unref();
    const stop = (): void => {
      waiters.delete(waiter);
      if (!waiters.size && this.#waiters.get(id) === waiters) this.#waiters.delete(id);
    };
    return { ended: waiter.promise, stop };
  }

  onEnded(tasks: TaskView[]): void {
    for (const task of tasks) for (const waiter of this.#take(idToText(task.taskId))) waiter.resolve(task);
  }

  close(): void {
    for (const id of this.#waiters.keys()) this.#reject(id, new BrokerUnavailable("the App has been closed"));
  }

  /** Say why the task, or one below it, is parked. The text is empty if none is, or the broker does not tell. */
  async describeParking(id: string): Promise<string> {
    const reading = this.client.call(
      "GetWorkflow",
      { taskId: idFromText(id) },
      { timeoutMs: CHECK_REPLY_MS },
    );
    const tree = await reading.catch(() => undefined);
    const parked = tree?.nodes.find(({ stateReason }) => stateReason.startsWith(PARKED_PREFIX));
    return parked ? `${parked.taskType} is ${escapeControls(parked.stateReason.replace(NEXT_TRY, ""))}` : "";
  }

  /** The wait goes on, because a deploy or a retry resumes a parked task. */
  async #checkNext(): Promise<void> {
    const [next] = this.#waiters;
    if (next) {
      const [id, waiters] = next;
      this.#waiters.delete(id);
      this.#waiters.set(id, waiters);
      const parking = await this.describeParking(id);
      if (parking) warnOnce(`still waiting for task ${id}, because ${parking}`);
    }
    this.#checkTimer = this.#waiters.size ? this.#checkTimer?.refresh() : undefined;
  }

  #subscribe(ids: Iterable<string>): void {
    for (const id of ids) this.#unsent.add(id);
    if (!this.#isSending) void this.#sendAll();
  }

  async #sendAll(): Promise<void> {
    this.#isSending = true;
    await new Promise(setImmediate);
    for (let ids = this.#nextIds(); ids.length; ids = this.#nextIds()) {
      try {
        const taskIds = ids.map((id) => idFromText(id));
        const { ended, unknown } = await this.client.call(
          "Watch",
          { taskIds },
          { timeoutMs: this.timeoutMs },
        );
        this.onEnded(ended);
        for (const id of unknown.map(idToText)) this.#reject(id, new TaskNotFound(`no task ${id}`));
      } catch (error) {
        // A wait outlasts an outage, but not a wrong address.
        const mayRetry = error instanceof TqError && error.outcome !== "rejected" && this.client.hasConnected;
        for (const id of ids) {
          if (mayRetry) this.#unsent.add(id);
          else this.#reject(id, error);
        }
        if (mayRetry) await pause(RETRY_MS);
      }
    }
    this.#isSending = false;
  }

  #nextIds(): string[] {
    const ids: string[] = [];
    for (const id of this.#unsent) {
      if (ids.length === BATCH_ITEMS_MAX) break;
      if (this.#waiters.has(id)) ids.push(id);
      this.#unsent.delete(id);
    }
    return ids;
  }

  #reject(id: string, error: unknown): void {
    for (const waiter of this.#take(id)) waiter.reject(error);
  }

  #take(id: string): Iterable<PromiseWithResolvers<TaskView>> {
    const waiters = this.#waiters.get(id);
    this.#waiters.delete(id);
    return waiters ?? [];
  }
}
