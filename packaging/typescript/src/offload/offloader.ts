/** Moves an App's large values to its object store and back. `tq.app.values.offload` defines the references. */

import { createHash } from "node:crypto";

import { checkInteger, checkOptions } from "../arguments.js";
import { BadRequest, OffloadFailed } from "../errors.js";
import * as constants from "../generated/constants.js";
import type { TaskSpec, WorkflowNode } from "../generated/messages.js";
import { findReferences, referenceTo, spliceObjects } from "../values/references.js";
import { nameOf, StoreFault, tryOnce } from "./faults.js";
import { type Broker, Registry } from "./registry.js";
import type { ObjectStore, OffloadOptions } from "./stores.js";

const ABOVE_BYTES = 512 * 1024;
const EARLIER_STORES_MAX = 4;
const AT_ONCE_MAX = 16;

/** The objects of one request, by name. Its references must not be sent before they are written. */
export type Objects = Map<string, Uint8Array>;

export class Offloader {
  readonly #above: number = Infinity;
  readonly #registry: Registry | undefined;
  /** The bytes of the transfers under way, which share a link. */
  #movingBytes = 0;

  constructor(broker: Broker, options: OffloadOptions | undefined) {
    if (options === undefined) return;
    checkOptions(options, ["store", "above", "readFrom"], "offload");
    const { store, above = ABOVE_BYTES, readFrom = [] } = options;
    const stores = [store, ...[readFrom].flat()] as const;
    const isStore = (each?: Partial<ObjectStore>): boolean =>
      typeof each?.get === "function" && typeof each.put === "function";
    if (!stores.every(isStore) || stores.length > 1 + EARLIER_STORES_MAX)
      throw new BadRequest(
        `offload takes a store with the methods get and put, and up to ${EARLIER_STORES_MAX} more in readFrom`,
      );
    this.#above = checkInteger(
      above,
      "offload.above",
      constants.OFFLOAD_ABOVE_BYTES_MIN,
      constants.OFFLOAD_ABOVE_BYTES_MAX,
    );
    this.#registry = new Registry(broker, stores);
  }

  /** Return the largest serialized value, given the broker's limit. */
  limit(bytesMax: number): number {
    return this.#registry ? constants.OFFLOADED_BYTES_MAX : bytesMax;
  }

  isLarge(data: Uint8Array): boolean {
    return data.length > this.#above;
  }

  /** Return what to send for a serialized value. If that is a reference, the value is added to `objects`. */
  refer(data: Uint8Array, objects: Objects, isCall = false): Uint8Array {
    if (!this.isLarge(data)) return data;
    const name = nameFor(data);
    objects.set(name, data);
    return referenceTo(name, data.length, isCall);
  }

  referTask(task: TaskSpec, objects: Objects, isRaw = false): TaskSpec {
    const payload = task.payload && this.refer(task.payload, objects, !isRaw);
    return payload === task.payload ? task : { ...task, payload };
  }

  referNodes(nodes: WorkflowNode[], objects: Objects): WorkflowNode[] {
    return nodes.map((node) => ({ ...node, task: this.referTask(node.task, objects, node.isRaw) }));
  }

  /** One that exists is written again, to renew its age. Throws StoreFault. */
  async write(objects: Objects, isWorker = false): Promise<void> {
    if (!objects.size || !this.#registry) return;
    const [store] = this.#registry.stores;
    const ids = await this.#registry.prepare(isWorker);
    await atOnce(objects, ([name, data]) =>
      this.#move(store, data.length, (signal) => store.put(name, data, signal)),
    );
    await this.#registry.record(ids);
  }

  /** Replace the references in a payload or result by their objects. Throws OffloadFailed. */
  async restore(data: Uint8Array, read = this.read): Promise<Uint8Array> {
    const references = findReferences(data);
    if (references.reduce((sum, { size }) => sum + size, 0) > constants.OFFLOADED_TOTAL_BYTES_MAX)
      throw new OffloadFailed(
        `the offloaded values take more than ${constants.OFFLOADED_TOTAL_BYTES_MAX} bytes together; use smaller groups`,
      );
    const objects: Objects = new Map();
    await atOnce(new Map(references.map(({ name, size }) => [name, size])), async ([name, size]) =>
      objects.set(name, await read(name, size)),
    );
    return spliceObjects(data, references, objects);
  }

  readonly read = async (name: string, size: number): Promise<Uint8Array> => {
    if (!this.#registry)
      throw new StoreFault(
        "a value is offloaded to an object store, but this App has none",
        "give it the store of the App that wrote it, as its option offload",
      );
    let fault: StoreFault | undefined;
    let problem = `is missing from ${nameOf(this.#registry.stores[0])}`;
    for (const store of this.#registry.stores) {
      const data = await this.#move(store, size, (signal) => store.get(name, signal)).catch(
        (error: unknown) => {
          fault ??= error as StoreFault;
        },
      );
      if (data && nameFor(data) === name) return data;
      if (data) problem = `has been changed in ${nameOf(store)}: its SHA-256 is not its name`;
    }
    throw fault ?? (await this.#registry.judge(`the object ${name} ${problem}`));
  };

  #move<T>(store: ObjectStore, bytes: number, work: (signal: AbortSignal) => Promise<T>): Promise<T> {
    this.#movingBytes += bytes;
    const sharedBytes = Math.min(this.#movingBytes, constants.OFFLOADED_BYTES_MAX);
    return tryOnce(store, sharedBytes, work).finally(() => (this.#movingBytes -= bytes));
  }
}

export function nameFor(data: Uint8Array): string {
  return createHash("sha256").update(data).digest("hex");
}

/** After a failure, no other transfer starts. */
async function atOnce<T>(items: Iterable<T>, transfer: (item: T) => Promise<unknown>): Promise<void> {
  const waiting = [...items];
  const run = async (): Promise<void> => {
    for (let item = waiting.pop(); item; item = waiting.pop()) await transfer(item);
  };
  await Promise.all(Array.from({ length: Math.min(waiting.length, AT_ONCE_MAX) }, run)).finally(
    () => (waiting.length = 0),
  );
}
