/** A worker's use of the object store. Only a lost object fails a task; any fault of the store parks it. */

import type { CurrentAttempt } from "../current-attempt.js";
import { headline } from "../error-text.js";
import { OffloadFailed, TaskNotFound } from "../errors.js";
import { OFFLOADED_BYTES_MAX } from "../generated/constants.js";
import { StoreFault } from "../offload/faults.js";
import { nameFor, type Objects, type Offloader } from "../offload/offloader.js";
import type { Client } from "../transport/client.js";
import { findLargeResult, withLargeResult } from "../values/large-results.js";
import { mayHaveReferences } from "../values/references.js";
import { pause } from "../waiting.js";
import type { AttemptClock } from "./attempt-clock.js";
import { EndRun, parked, type Stopped, unintended } from "./outcomes.js";

const [PAUSE_MS, PAUSE_MS_MAX] = [100, 2_000];
/** How long a finished value is kept for a store that is unavailable: at most, and if its task allows no retry. */
const [KEEP_MS_MAX, KEEP_UNREPEATABLE_MS] = [60_000, 3_600_000];
/** How long a page of a large result may take, which outlasts a failover. */
const PAGE_MS = 30_000;
const UNWRITTEN_TASKS_MAX = 10_000;
const PROBE = Uint8Array.of(0xc0);

/** The attempt for which a value is read or written. */
export interface TransferringAttempt extends CurrentAttempt {
  readonly owner: { readonly client: Client };
  readonly clock: AttemptClock;
  readonly isDurable: boolean;
  /** Set once the attempt must stop. */
  readonly stopped: Stopped | undefined;
}

/** Reads and writes a worker's offloaded values. The asynchronous methods throw EndRun. */
export class Transfers {
  /** The tasks that were parked because a value could not be written, oldest first. */
  readonly unwritten = new Set<string>();
  /** The objects of durable tasks, least recently used first, so that a replay does not download them again. */
  readonly #cache: Objects = new Map();
  #cachedBytes = 0;
  /** After a read has waited in vain, others fail at once for as long, so that they free their slots. */
  #outage: { untilMs: number; fault: StoreFault } | undefined;

  constructor(readonly offloader: Offloader) {}

  /** Return a value as it was serialized. */
  async restore(attempt: TransferringAttempt, stored: Uint8Array): Promise<Uint8Array> {
    const data =
      findLargeResult(stored) < 0 ? stored : await attempt.clock.without(loadLargeResult(attempt, stored));
    if (!mayHaveReferences(data)) return data;
    const restoring = this.offloader.restore(data, (name, size) => this.#read(attempt, name, size));
    return attempt.clock.without(restoring).catch(endRun);
  }

  /** Return what to send for a serialized value. */
  async store(attempt: TransferringAttempt, data: Uint8Array, isCall = false): Promise<Uint8Array> {
    const objects: Objects = new Map();
    const stored = this.offloader.refer(data, objects, isCall);
    await this.write(attempt, objects);
    return stored;
  }

  async write(attempt: TransferringAttempt, objects: Objects): Promise<void> {
    if (!objects.size) return;
    await attempt.clock.without(this.#writeFinishedWork(attempt, objects)).catch(endRun);
    if (attempt.isDurable) for (const [name, data] of objects) this.#remember(name, data);
  }

  /** Call before the handler of a task in `unwritten`, so that its work is not lost a second time. */
  async checkWritable(attempt: TransferringAttempt): Promise<void> {
    await attempt.clock.without(this.offloader.write(new Map([[nameFor(PROBE), PROBE]]), true)).catch(endRun);
    this.unwritten.delete(attempt.taskId);
  }

  async #read(attempt: TransferringAttempt, name: string, size: number): Promise<Uint8Array> {
    const beganMs = performance.now();
    let data = this.#cache.get(name);
    if (!data && this.#outage && beganMs < this.#outage.untilMs) throw this.#outage.fault;
    try {
      data ??= await this.offloader.read(name, size);
    } catch (error) {
      if (error instanceof StoreFault && !error.isRefusal && performance.now() - beganMs > PAUSE_MS_MAX)
        this.#outage = { untilMs: 2 * performance.now() - beganMs, fault: error };
      throw error;
    }
    if (attempt.delivery.savedSteps) this.#remember(name, data);
    return data;
  }

  async #writeFinishedWork(attempt: TransferringAttempt, objects: Objects): Promise<void> {
    const { maxRetries, timeoutMs } = attempt.delivery;
    const untilMs =
      performance.now() + (maxRetries ? Math.min(timeoutMs, KEEP_MS_MAX) : KEEP_UNREPEATABLE_MS);
    for (let pauseMs = PAUSE_MS; ; pauseMs = Math.min(2 * pauseMs, PAUSE_MS_MAX)) {
      try {
        await this.offloader.write(objects, true);
        return;
      } catch (error) {
        const fault = error as StoreFault;
        if ((fault.isRefusal && maxRetries) || attempt.stopped || performance.now() + pauseMs >= untilMs) {
          if (!maxRetries) throw new OffloadFailed(fault.message); // parking would call the handler again
          this.unwritten.add(attempt.taskId);
          if (this.unwritten.size > UNWRITTEN_TASKS_MAX)
            this.unwritten.delete(this.unwritten.values().next().value ?? "");
          throw fault;
        }
        attempt.warn("offload_retried", `${fault.reason}; the write is repeated`);
      }
      await pause(pauseMs);
    }
  }

  #remember(name: string, data: Uint8Array): void {
    if (!this.#cache.delete(name)) this.#cachedBytes += data.length;
    this.#cache.set(name, data);
    for (const [oldest, { length }] of this.#cache) {
      if (this.#cachedBytes <= OFFLOADED_BYTES_MAX) break;
      this.#cache.delete(oldest);
      this.#cachedBytes -= length;
    }
  }
}

/** Throws EndRun. Only a deleted result fails the task. */
async function loadLargeResult(attempt: TransferringAttempt, data: Uint8Array): Promise<Uint8Array> {
  const { taskId: leasedId, token } = attempt.delivery;
  try {
    return await withLargeResult(data, (read) =>
      attempt.owner.client.call("LoadResults", { ...read, leasedId, token }, { timeoutMs: PAGE_MS }),
    );
  } catch (error) {
    const text = `a large result cannot be read from the broker\n${headline(error)}`;
    throw new EndRun(error instanceof TaskNotFound ? unintended(text) : parked(text), true);
  }
}

function endRun(error: unknown): never {
  const text = headline(error);
  throw new EndRun(error instanceof StoreFault ? parked(`${error.reason}\n${text}`) : unintended(text), true);
}
