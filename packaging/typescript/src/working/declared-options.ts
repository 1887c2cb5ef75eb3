/** Tells the broker the options in a task's definition, for senders that do not know them. */

import { durationMs, isDuration } from "../durations.js";
import { TEXT_CHARS_MAX } from "../generated/constants.js";
import type { DeclaredOptions } from "../generated/messages.js";
import { type TaskOptions, taskSpec } from "../sending/options.js";
import { fitsName } from "../text.js";

/** The broker takes a handler whose parameters are all empty for one that has declared none. */
const KEYWORDS = { rest: "previous" };

/** Returns nothing if an option is invalid or too long. A send reports that, and the worker must still start. */
export function declaredOptions(taskType: string, options: TaskOptions): DeclaredOptions | undefined {
  const templates = {
    taskType,
    key(template: string | null | undefined): string {
      if (template && !fitsName(template)) throw new RangeError(template);
      return template ?? "";
    },
    unique: (template: string) => `${taskType.replace(/[{}]/g, "$&$&")}(${template})`,
    cost: () => 1,
  };
  try {
    const { expires, uniqueTtl, rate } = options;
    const spec = taskSpec({ ...options, uniqueTtl: undefined }, new Uint8Array(), templates);
    const unique = options.unique ? templates.unique(options.unique) : "";
    if (unique.length > TEXT_CHARS_MAX) return undefined;
    return {
      taskType,
      queue: spec.queue,
      priority: spec.priority,
      timeoutMs: spec.timeoutMs,
      maxRetries: options.maxRetries,
      retry: spec.retry,
      expiresMs: expires === undefined || !isDuration(expires) ? 0 : durationMs(expires, "expires"),
      resultTtlMs: spec.resultTtlMs,
      unique,
      uniqueTtlMs: durationMs(uniqueTtl ?? 0, "uniqueTtl"),
      flow: spec.flow,
      costs: [rate ?? []]
        .flat()
        .map((each) => (typeof each === "object" && typeof each.cost === "string" ? each.cost : "")),
      parameters: KEYWORDS,
    };
  } catch {
    return undefined;
  }
}
