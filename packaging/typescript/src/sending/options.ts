/** The options of a task, which have the names of Python's in camel case, and their conversion to a TaskSpec. */

import { types } from "node:util";

import { checkInteger, checkOptions } from "../arguments.js";
import { type Duration, durationMs } from "../durations.js";
import { BadRequest } from "../errors.js";
import { CONVERT, LIMITS_OFF, Priority } from "../generated/constants.js";
import type { RetryPolicy, TaskSpec } from "../generated/messages.js";
import { idFromText } from "../ids.js";
import { show } from "../text.js";
import { type FlowOptions, flowSpec } from "./flow.js";
import type { Keys } from "./keys.js";

/** The backoff between attempts. `delays` lists them, and implies the `custom` strategy. */
export interface Retry {
  strategy?: "exponential" | "fixed" | "linear" | "custom";
  base?: Duration;
  factor?: number;
  cap?: Duration;
  /** From 0 to 1. With 0.1, a delay varies between 90 % and 110 % of its value. */
  jitter?: number;
  delays?: readonly Duration[];
}

/** What a task declares, and a send may override. */
export interface TaskOptions extends FlowOptions {
  queue?: string;
  /** From 0 to 255. Higher runs first. */
  priority?: number | "high" | "normal" | "low";
  maxRetries?: number;
  /** Of one attempt. The default is 5 minutes. */
  timeout?: Duration;
  retry?: Retry;
  /** The task expires if it has not started by then. */
  expires?: Duration | Date;
  /** How long the task is kept after it completes. */
  resultTtl?: Duration;
  /** A template. While a task of this type has the key, sending it again returns that task. */
  unique?: string | null;
  uniqueTtl?: Duration;
}

export interface CallOptions extends TaskOptions {
  delay?: Duration;
  scheduleAt?: Date;
  /** Like `unique`, but a literal that all task types share. */
  uniqueKey?: string;
  /** The tasks that must complete first, as ids or handles. */
  dependencies?: readonly (string | { readonly id: string })[];
  metadata?: Record<string, string>;
  /** A UUID. Sending the same id again returns the existing task. */
  taskId?: string;
}

export interface Abortable {
  signal?: AbortSignal;
}

const LIMITS = {
  concurrency: "concurrency",
  rate: "rate",
  fairBy: "fair_by",
  debounce: "debounce",
  unique: "unique",
  breaker: "breaker",
};
export const CALL_OPTIONS = [
  ...["queue", "priority", "maxRetries", "timeout", "retry", "expires", "resultTtl", "uniqueTtl"],
  ...Object.keys(LIMITS),
  ...["delay", "scheduleAt", "uniqueKey", "dependencies", "metadata", "taskId"],
];
const STRATEGIES = ["exponential", "fixed", "linear", "custom"];
const RETRIES_MAX = 1_000;
/** Stands for an id that is generated at each send. */
export const NO_ID = new Uint8Array();

/** An option that is `undefined` does not override the declared one. */
export function mergeOptions(declared: CallOptions, given: CallOptions): CallOptions {
  const options: CallOptions = { ...declared };
  const turnedOff: string[] = [];
  for (const [name, value] of Object.entries(given) as [string, unknown][]) {
    if (value === null && name in LIMITS && declared[name as keyof TaskOptions])
      turnedOff.push(LIMITS[name as keyof typeof LIMITS]);
    if (value !== undefined) Object.assign(options, { [name]: value });
  }
  options.metadata = { ...options.metadata, [CONVERT]: "1" };
  // Otherwise a Python worker would warn that the task lacks them.
  if (turnedOff.length) options.metadata[LIMITS_OFF] = turnedOff.join();
  return options;
}

/** Throws BadRequest. The broker checks the remaining ranges. */
export function taskSpec(options: CallOptions, payload: Uint8Array, keys: Keys): TaskSpec {
  const { expires, unique, uniqueKey, priority, maxRetries } = options;
  const optionalMs = (name: "delay" | "timeout" | "uniqueTtl" | "resultTtl"): number | undefined =>
    options[name] === undefined ? undefined : durationMs(options[name], name);
  if (unique && options.debounce != null) {
    throw new BadRequest("unique keeps the first input and debounce the latest; set one of them to null");
  }
  if (options.uniqueTtl !== undefined && !uniqueKey && unique === undefined) {
    throw new BadRequest("uniqueTtl needs unique or uniqueKey");
  }
  return {
    taskId: options.taskId === undefined ? NO_ID : idFromText(options.taskId, "taskId"),
    taskType: keys.taskType,
    payload,
    queue: options.queue,
    priority: priority === undefined ? undefined : priorityOf(priority),
    scheduleAtMs: options.scheduleAt === undefined ? undefined : epochMs(options.scheduleAt, "scheduleAt"),
    delayMs: optionalMs("delay"),
    timeoutMs: optionalMs("timeout"),
    maxRetries: maxRetries === undefined ? undefined : checkInteger(maxRetries, "maxRetries", 0, RETRIES_MAX),
    retry: options.retry && retryPolicy(options.retry),
    dependencies: options.dependencies?.map((each) =>
      idFromText(typeof each === "object" ? each.id : each, "a dependency"),
    ),
    expiresAtMs: expiryMs(expires),
    uniqueKey: uniqueKey || (unique ? keys.unique(unique) : undefined),
    uniqueTtlMs: uniqueKey || unique ? optionalMs("uniqueTtl") : undefined,
    metadata: options.metadata,
    resultTtlMs: optionalMs("resultTtl"),
    flow: flowSpec(options, keys),
  };
}

export function epochMs(time: Date, name: string): number {
  if (!types.isDate(time) || !(time.getTime() > 0))
    throw new BadRequest(`${name} is ${show(time)}; it must be a Date after 1970`);
  return time.getTime();
}

export function expiryMs(expires: Duration | Date | undefined): number | undefined {
  if (expires === undefined) return undefined;
  return typeof expires === "object"
    ? epochMs(expires, "expires")
    : Date.now() + durationMs(expires, "expires");
}

function priorityOf(priority: number | string): number {
  const named: Record<string, number | undefined> = Priority;
  return checkInteger(
    (typeof priority === "string" && named[priority.toUpperCase()]) || priority,
    "priority",
    0,
    255,
  );
}

function retryPolicy(retry: Retry): RetryPolicy {
  checkOptions(retry, ["strategy", "base", "factor", "cap", "jitter", "delays"], "retry");
  const { base, factor, cap, jitter, delays } = retry;
  const strategy = STRATEGIES.indexOf(delays?.length ? "custom" : (retry.strategy ?? "exponential"));
  if (strategy < 0)
    throw new BadRequest(`retry: ${show(retry.strategy)} is not one of ${STRATEGIES.join(", ")}`);
  return {
    strategy,
    baseMs: base === undefined ? undefined : durationMs(base, "retry.base"),
    factorPermille: factor === undefined ? undefined : Math.round(factor * 1000),
    capMs: cap === undefined ? undefined : durationMs(cap, "retry.cap"),
    jitterPermille: jitter === undefined ? undefined : Math.round(jitter * 1000),
    delaysMs: delays?.map((delay) => durationMs(delay, "retry.delays")),
  };
}
