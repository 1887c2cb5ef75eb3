/**
 * Chooses how many tasks a worker runs at once. It does no I/O: the worker tells the broker, which applies it.
 *
 * 1. Each task type starts with SLOTS_MIN slots, which it shares with the other types.
 * 2. Once as many tasks have ended as it has slots, they double, if they were full and CPU and memory allow.
 * 3. The doubling is taken back if the tasks became much slower, or if more of them failed.
 * 4. A task that fails before a doubling is confirmed uses no retry.
 * 5. A type whose tasks are long no longer counts against the shared slots, so that other types can start.
 */

import { getHeapStatistics } from "node:v8";

import { Cause, ERROR_CHARS_MAX, NAMES_MAX } from "../generated/constants.js";
import type { Delivery } from "../generated/messages.js";
import type { Settlement } from "./outcomes.js";

export const SLOTS_MIN = 4;
export const SLOTS_MAX = 500;
/** The interval of `review`, and the time after which a task is long. */
export const REVIEW_MS = 1_000;
const IDLE_MS = 10_000;
/** For twice the slots. It is the same as a third more throughput. */
const SLOWDOWN_MAX = 1.5;
/** Timers and the event loop add about this much to any task. */
const NOISE_MS = 2;
/** A smaller sample is too often slow by chance. */
const DOUBTED_TASKS_MIN = 32;
const FAILURE_RISE_MIN = 0.05;
const PAUSE_MS_MIN = 2_000;
const FAILURE_PAUSE_MS_MIN = 30_000;
const PAUSE_MS_MAX = 600_000;
const LOOP_SHARE_MAX = 0.8;
const RESERVE_SHARE = 0.1;
const FORGIVEN_MAX = 3;
const FORGIVEN_DELAY_MS = 1_000;
const FORGIVEN_REASON = "it failed while its worker was trying more slots; this uses no retry";

export interface Resources {
  nowMs(): number;
  /** Whether there is CPU time and memory for twice the tasks. */
  hasRoomToGrow(): boolean;
  isMemoryShort(): boolean;
}

export class ProcessResources implements Resources {
  readonly #idleBytes = process.memoryUsage.rss();
  readonly #startPeakBytes = peakBytes();
  #loop = performance.eventLoopUtilization();

  nowMs(): number {
    return performance.now();
  }

  hasRoomToGrow(): boolean {
    const { utilization } = performance.eventLoopUtilization(this.#loop);
    this.#loop = performance.eventLoopUtilization();
    const usedBytes = process.memoryUsage.rss();
    const peak = peakBytes() > this.#startPeakBytes ? peakBytes() : usedBytes;
    return (
      utilization < LOOP_SHARE_MAX && 2 * peak - this.#idleBytes - usedBytes <= spareBytes(RESERVE_SHARE)
    );
  }

  isMemoryShort(): boolean {
    return spareBytes(RESERVE_SHARE / 2) < 0;
  }
}

function peakBytes(): number {
  return process.resourceUsage().maxRSS * 1024;
}

/** The heap has a limit of its own, beside that of the container or the machine. */
function spareBytes(reserveShare: number): number {
  const heap = getHeapStatistics();
  const freeBytes = process.availableMemory();
  return Math.min(
    freeBytes - reserveShare * (freeBytes + process.memoryUsage.rss()),
    (1 - reserveShare) * heap.heap_size_limit - heap.used_heap_size,
  );
}

/** The slots of one task type. */
class TypeSlots {
  slots = SLOTS_MIN;
  /** The most running tasks that are known to do no harm. */
  steady = SLOTS_MIN;
  /** When more than that last ran. */
  aboveSteadyMs = -Infinity;
  /** When each running task began, oldest first. */
  readonly running = new Map<Delivery, number>();
  usedMs = 0;
  isLong = false;
  /** The tasks that have begun and ended since the slots last changed. */
  sample = { ended: 0, failed: 0, totalMs: 0, wasFull: false };
  changedMs = -Infinity;
  /** Of the last accepted sample. */
  taskMs = 0;
  failedShare = 0;
  pauseMs = 0;
  pausedUntilMs = 0;

  resize(slots: number, nowMs: number): void {
    this.slots = Math.max(slots, SLOTS_MIN);
    this.steady = Math.min(this.steady, this.slots);
    this.changedMs = nowMs;
    this.sample = { ended: 0, failed: 0, totalMs: 0, wasFull: false };
  }

  /** Take a doubling back, or halve the slots, and wait for longer each time before the next trial. */
  retreat(pauseMsMin: number, nowMs: number): void {
    this.pauseMs = Math.min(Math.max(2 * this.pauseMs, pauseMsMin), PAUSE_MS_MAX);
    this.pausedUntilMs = nowMs + this.pauseMs;
    this.resize(this.slots > this.steady ? this.steady : this.slots >> 1, nowMs);
  }
}

export class AdaptiveSlots {
  /** Whether the broker follows `typeLimits`. Otherwise only types that have all ended once share more slots. */
  limitsTypes = false;
  readonly #types = new Map<string, TypeSlots>();
  readonly #resources: Resources;
  readonly #onChange: () => void;
  #running = 0;

  constructor(resources: Resources, onChange: () => void) {
    this.#resources = resources;
    this.#onChange = onChange;
  }

  get capacity(): number {
    let capacity = SLOTS_MIN;
    for (const { slots, isLong } of this.#types.values())
      capacity += isLong && this.limitsTypes ? slots : slots - SLOTS_MIN;
    return Math.min(capacity, SLOTS_MAX + SLOTS_MIN);
  }

  get typeLimits(): [string, number][] {
    if (this.capacity === SLOTS_MIN) return [];
    const grown = [...this.#types].filter(([, { slots }]) => slots > SLOTS_MIN).slice(0, NAMES_MAX - 1);
    return [...grown.map(([name, { slots }]): [string, number] => [name, slots]), ["*", SLOTS_MIN]];
  }

  begin(delivery: Delivery): void {
    const type = this.#types.getOrInsertComputed(delivery.taskType, () => new TypeSlots());
    type.running.set(delivery, (type.usedMs = this.#resources.nowMs()));
    this.#running++;
    if (type.running.size > type.steady) type.aboveSteadyMs = type.usedMs;
    // Slots also stand empty while a result commits, so a backlog does not keep all of them busy.
    type.sample.wasFull ||= 4 * type.running.size >= 3 * type.slots || this.#running >= this.capacity;
  }

  /** Returns what to tell the broker, which is `settlement` unless growth may have caused a failure. */
  end(delivery: Delivery, settlement: Settlement): Settlement {
    const type = this.#types.get(delivery.taskType);
    const beganMs = type?.running.get(delivery);
    if (!type || beganMs === undefined) return settlement;
    const nowMs = this.#resources.nowMs();
    const isSuspect = beganMs <= type.aboveSteadyMs;
    const hasFailed = settlement.cause === Cause.ERROR || settlement.cause === Cause.TIMEOUT;
    type.running.delete(delivery);
    this.#running--;
    if (beganMs >= type.changedMs) {
      type.sample.ended++;
      type.sample.failed += Number(hasFailed);
      type.sample.totalMs += nowMs - beganMs;
      this.#judge(type, nowMs);
    }
    return hasFailed && isSuspect ? forgiven(delivery, settlement) : settlement;
  }

  /** Call every REVIEW_MS, and then look at the capacity. */
  review(): void {
    const nowMs = this.#resources.nowMs();
    const isMemoryShort = this.#running > 0 && this.#resources.isMemoryShort();
    for (const [name, type] of this.#types) {
      const [oldestMs = nowMs] = type.running.values();
      type.isLong = !isMemoryShort && (nowMs - oldestMs >= REVIEW_MS || type.taskMs >= REVIEW_MS);
      if (isMemoryShort) type.resize(type.slots >> 1, nowMs);
      if (!type.running.size && nowMs - type.usedMs >= IDLE_MS) this.#types.delete(name);
    }
  }

  #judge(type: TypeSlots, nowMs: number): void {
    const { ended, failed, totalMs, wasFull } = type.sample;
    const before = type.slots;
    const usual = type.failedShare * ended;
    if (type.slots > SLOTS_MIN && failed > usual + FAILURE_RISE_MIN * ended + 3 * Math.sqrt(usual) + 2) {
      type.retreat(type.slots > type.steady ? FAILURE_PAUSE_MS_MIN : PAUSE_MS_MIN, nowMs);
    } else if (ended < type.slots) {
      return;
    } else if (type.slots > type.steady && totalMs / ended > SLOWDOWN_MAX * type.taskMs + NOISE_MS) {
      if (ended >= DOUBTED_TASKS_MIN) type.retreat(PAUSE_MS_MIN, nowMs);
    } else if (wasFull) {
      if (type.slots > type.steady) type.pauseMs = 0;
      type.steady = type.slots;
      type.aboveSteadyMs = -Infinity;
      type.taskMs = totalMs / ended;
      type.failedShare = failed / ended;
      const mayGrow = type.slots < SLOTS_MAX && nowMs >= type.pausedUntilMs && 2 * failed < ended;
      const grows = mayGrow && this.#haveAllEnded() && this.#resources.hasRoomToGrow();
      type.resize(grows ? Math.min(2 * type.slots, SLOTS_MAX) : type.slots, nowMs);
    } else {
      type.resize(type.slots, nowMs);
    }
    if (type.slots !== before) this.#onChange();
  }

  #haveAllEnded(): boolean {
    return this.limitsTypes || this.#types.values().every((each) => each.taskMs > 0 || !each.running.size);
  }
}

function forgiven(delivery: Delivery, failure: Settlement): Settlement {
  const { attempt, failures, maxRetries } = delivery;
  // StackDuck's stores do not count failures, so only a first attempt is certain.
  const count = failures < 0 ? (attempt > 1 ? FORGIVEN_MAX : 0) : Math.max(attempt - 1 - failures, 0);
  if (!maxRetries || failure.pause || failure.parkReason || count >= FORGIVEN_MAX) return failure;
  const { delayMs = -1, error = "" } = failure;
  return {
    cause: Cause.RELEASED,
    error: `${FORGIVEN_REASON}\n\n${error}`.slice(0, ERROR_CHARS_MAX).toWellFormed(),
    delayMs: Math.max(delayMs, FORGIVEN_DELAY_MS << count),
    awaitsRetry: delayMs < 0,
  };
}
