/** An App's link to the broker, which its tasks, workflows and handles share. */

import { currentAttempt } from "../current-attempt.js";
import { OutcomeUnknown, TqError } from "../errors.js";
import {
  BATCH_DEPENDENCIES_MAX,
  BATCH_ITEMS_MAX,
  PART_BYTES_MAX,
  WORKFLOW_PART_NODES_MAX,
} from "../generated/constants.js";
import type { Existing, Rows, SubmitWorkflow, TaskSpec, WorkflowNode } from "../generated/messages.js";
import { idToText, newId } from "../ids.js";
import { type Objects, Offloader } from "../offload/offloader.js";
import type { OffloadOptions } from "../offload/stores.js";
import { traceSend, withTrace } from "../tracing.js";
import { Client } from "../transport/client.js";
import { copyRefusal } from "../transport/refusals.js";
import type { ReplyTo, RequestName } from "../transport/connection.js";
import type { Settings } from "../transport/settings.js";
import { within } from "../waiting.js";
import { checkHolder } from "./unique-keys.js";
import { Watches } from "./watches.js";

/** About what a task takes in a request, besides its payload and metadata. */
const TASK_OVERHEAD_BYTES = 200;

export class Sender {
  readonly offloader: Offloader;
  #link: { client: Client; watches: Watches } | undefined;
  /** The connections of a process that runs tasks may use the broker's disk reserve. */
  role: "client" | "worker" = "client";

  constructor(
    readonly settings: Settings,
    readonly timeoutMs: number,
    offload: OffloadOptions | undefined,
  ) {
    this.offloader = new Offloader(this, offload);
  }

  get watches(): Watches {
    return this.#open().watches;
  }

  get hasConnected(): boolean {
    return this.#link?.client.hasConnected ?? false;
  }

  call<Name extends RequestName>(
    name: Name,
    request: Rows[Name],
    signal?: AbortSignal,
    timeoutMs = this.timeoutMs,
  ): Promise<ReplyTo<Name>> {
    return this.#open().client.call(name, request, { timeoutMs, signal });
  }

  /**
   * Return the broker's id for each task. It is that of an existing task if a key matched.
   * `isStart`: the caller only needs the holder of the unique key, to signal it.
   */
  async submit(
    specs: TaskSpec[],
    isRaw: boolean | undefined,
    signal?: AbortSignal,
    isStart = false,
  ): Promise<string[]> {
    const objects: Objects = new Map();
    const tasks = specs.map((task) => withId(this.offloader.referTask(task, objects, isRaw)));
    if (objects.size) await this.write(objects, signal);
    const holders: Existing[] = [];
    const ids = await traceSend(tasks, () => this.#submit(tasks.map(withTrace), signal, holders));
    for (const holder of holders) {
      const sent = { ...(tasks[holder.position] as TaskSpec), payload: specs[holder.position]?.payload };
      checkHolder(sent, holder, isStart ? undefined : currentAttempt.getStore());
    }
    return ids;
  }

  async submitWorkflow(given: WorkflowNode[], signal?: AbortSignal): Promise<string> {
    const objects: Objects = new Map();
    const nodes = this.offloader.referNodes(given, objects);
    if (objects.size) await this.write(objects, signal);
    return traceSend(
      nodes.map(({ task }) => task),
      () => this.#submitParts(partsOf(nodes), signal),
    );
  }

  /** Write the objects that a request is about to refer to. The store's tries have limits of their own. */
  write(objects: Objects, signal: AbortSignal | undefined): Promise<void> {
    return within(this.offloader.write(objects), Infinity, Error, signal);
  }

  /** It adds the duplicates to `holders`, with their positions in `specs`. */
  async #submit(specs: TaskSpec[], signal: AbortSignal | undefined, holders: Existing[]): Promise<string[]> {
    const accepted: string[] = [];
    for (const tasks of split(specs, (task) => task, BATCH_ITEMS_MAX)) {
      const ids = tasks.map((task) => idToText(task.taskId));
      try {
        const { existing } = await this.call("Submit", { tasks }, signal);
        for (const holder of existing) {
          ids[holder.position] = idToText(holder.taskId);
          holders.push({ ...holder, position: accepted.length + holder.position });
        }
      } catch (error) {
        if (!(error instanceof TqError)) throw error;
        const note = accepted.length
          ? `; the first ${accepted.length} of ${specs.length} tasks were accepted`
          : "";
        throw withDetails(error, note, [...accepted, ...ids]);
      }
      accepted.push(...ids);
    }
    return accepted;
  }

  async #submitParts(parts: SubmitWorkflow[], signal: AbortSignal | undefined): Promise<string> {
    let id = "";
    for (const part of parts) {
      const { taskId } = await this.call("SubmitWorkflow", part, signal).catch((error: unknown) => {
        throw error instanceof TqError ? withDetails(error, "", [idToText(part.workflowId)]) : error;
      });
      id = idToText(taskId);
    }
    return id;
  }

  /** Whatever is waiting rejects. A later call connects again. */
  close(): void {
    this.#link?.client.close();
    this.#link?.watches.close();
    this.#link = undefined;
  }

  #open(): { client: Client; watches: Watches } {
    if (!this.#link) {
      const client: Client = new Client(this.settings, {
        role: this.role,
        pushes: { TaskEnded: ({ tasks }) => watches.onEnded(tasks) },
      });
      const watches = new Watches(client, this.timeoutMs);
      this.#link = { client, watches };
    }
    return this.#link;
  }
}

export function withId(task: TaskSpec, makeId = newId): TaskSpec {
  return task.taskId.length ? task : { ...task, taskId: makeId() };
}

/** Return the requests that submit the nodes in the active trace, to be sent in order. */
export function partsOf(given: WorkflowNode[]): SubmitWorkflow[] {
  const all = given.map((node) => (node.role ? node : { ...node, task: withTrace(node.task) }));
  const [workflowId, total] = [(all[0] as WorkflowNode).task.taskId, all.length];
  let sent = 0;
  return Array.from(
    split(all, (node) => node.task, WORKFLOW_PART_NODES_MAX),
    (nodes) => {
      sent += nodes.length;
      return { workflowId, nodes, offset: sent - nodes.length, total };
    },
  );
}

/** Split items into the parts that fit in one request each. */
function* split<T>(items: T[], taskOf: (item: T) => TaskSpec, countMax: number): Generator<T[]> {
  let [start, bytes, dependencies] = [0, 0, 0];
  for (const [index, item] of items.entries()) {
    const task = taskOf(item);
    const [size, count] = [sizeOf(task), task.dependencies?.length ?? 0];
    const isFull =
      index - start === countMax ||
      bytes + size > PART_BYTES_MAX ||
      dependencies + count > BATCH_DEPENDENCIES_MAX;
    if (isFull && index > start) {
      yield items.slice(start, index);
      [start, bytes, dependencies] = [index, 0, 0];
    }
    bytes += size;
    dependencies += count;
  }
  if (start < items.length) yield items.slice(start);
}

function sizeOf({ payload, metadata = {} }: TaskSpec): number {
  return TASK_OVERHEAD_BYTES + (payload?.length ?? 0) + Object.entries(metadata).join().length;
}

/** Concurrent sends share the error of a connection, so the details go on a copy. */
function withDetails(error: TqError, note: string, taskIds: string[]): TqError {
  const copy = new (error.constructor as typeof TqError)(
    error.message + note,
    error.cause ? { cause: error.cause } : {},
  );
  copy.retryAfterMs = error.retryAfterMs;
  if (error instanceof OutcomeUnknown) copy.taskIds = taskIds;
  return copyRefusal(error, copy);
}
