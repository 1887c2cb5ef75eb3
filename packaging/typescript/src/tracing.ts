/**
 * OpenTelemetry spans for sending and running tasks, with the names and attributes of Python's.
 *
 * It imports nothing, so a bundler has nothing to resolve. Every 1.x copy of `@opentelemetry/api` shares its
 * providers through one global, which exists once the application has registered them.
 */

import { Cause, METADATA_BYTES_MAX, METADATA_ITEMS_MAX, PROPAGATED, VERSION } from "./generated/constants.js";
import type { Delivery, TaskSpec } from "./generated/messages.js";
import { idToText } from "./ids.js";
import { warnOnce } from "./text.js";

type Carrier = Record<string, string>;

interface Context {
  getValue(key: symbol): unknown;
  setValue(key: symbol, value: unknown): Context;
  deleteValue(key: symbol): Context;
}

interface Span {
  spanContext(): { traceId: string; spanId: string; traceFlags: number };
  setAttribute(name: string, value: string): void;
  setStatus(status: { code: number; message: string }): void;
  addEvent(name: string, attributes: Carrier): void;
  end(): void;
}

interface Providers {
  trace: {
    getTracer(
      name: string,
      version: string,
    ): { startSpan(name: string, options: object, parent: Context): Span };
  };
  context: { active(): Context; with<T>(context: Context, work: () => T): T };
  propagation?: {
    inject(context: Context, carrier: Carrier, setter: object): void;
    extract(context: Context, carrier: Carrier, getter: object): Context;
  };
}

const PROVIDERS = Symbol.for("opentelemetry.js.api.1");
const SPAN = Symbol.for("OpenTelemetry Context Key SPAN");
const BAGGAGE = Symbol.for("OpenTelemetry Baggage Key");
const [PRODUCER, CONSUMER, ERROR_STATUS] = [3, 4, 2];
const TRACEPARENT = /^00-(?!0+-)([\da-f]{32})-(?!0+-)([\da-f]{16})-([\da-f]{2})$/;
const ACCESSOR = {
  get: (carrier: Carrier, name: string) => carrier[name],
  set: (carrier: Carrier, name: string, value: string) => (carrier[name] = value),
  keys: Object.keys,
};

/** Send within a producer span. `send` passes each task through `withTrace`. */
export function traceSend<T>(tasks: TaskSpec[], send: () => Promise<T>): Promise<T> {
  const [api, [first], count] = [providers(), tasks, tasks.length];
  if (!api || !first) return send();
  const attributes = {
    ...attributesOf(first, "submit", "send"),
    ...(count > 1 && { "messaging.batch.message_count": count, "messaging.message.id": undefined }),
  };
  const isMixed = tasks.some(({ taskType }) => taskType !== first.taskType);
  return inSpan(api, isMixed ? "submit" : `submit ${first.taskType}`, { kind: PRODUCER, attributes }, send);
}

/** Call a step's function within a span. The step's name often holds an item, so it does not name the span. */
export function traceStep(name: string, work: () => unknown): () => unknown {
  const api = providers();
  if (!api) return work;
  const options = { attributes: { "tq.step": name } };
  return () => inSpan(api, `step ${work.name || "<anonymous>"}`, options, async () => await work());
}

function inSpan<T>(api: Providers, name: string, options: object, work: () => Promise<T>): Promise<T> {
  const parent = api.context.active();
  const span = api.trace.getTracer("tq", VERSION).startSpan(name, options, parent);
  return api.context
    .with(parent.setValue(SPAN, span), work)
    .catch((error: unknown) => {
      const type = error instanceof Error ? error.name : "Error";
      if (type !== "Snooze") markFailed(span, type);
      throw error;
    })
    .finally(() => span.end());
}

/** Add the active trace to a task's metadata, unless it has one or no room. */
export function withTrace(task: TaskSpec): TaskSpec {
  const api = providers();
  if (!api || task.metadata?.traceparent) return task;
  const context = api.context.active();
  const entries: Carrier = {};
  guarded(() => api.propagation?.inject(context, entries, ACCESSOR));
  const others = Object.keys(entries).filter((name) => !/^trace(parent|state)$/.test(name));
  if (others.length) entries[PROPAGATED] = others.join();
  // Whatever the propagator, tq's APIs and workers know W3C's header.
  const {
    traceId,
    spanId,
    traceFlags = 0,
  } = (context.getValue(SPAN) as Span | undefined)?.spanContext() ?? {};
  const header = ["00", traceId, spanId, traceFlags.toString(16).padStart(2, "0")].join("-");
  if (TRACEPARENT.test(header)) entries.traceparent = header;
  const metadata = { ...entries, ...task.metadata };
  const fits =
    Object.keys(metadata).length <= METADATA_ITEMS_MAX &&
    Buffer.byteLength(Object.entries(metadata).join()) <= METADATA_BYTES_MAX;
  return fits ? { ...task, metadata } : task;
}

/** The class and the stack of an error, without its message. */
export interface Thrown {
  type: string;
  frames: string;
}

export type EndSpan = (cause: number, thrown: Thrown | undefined) => void;

/** Start an attempt in a consumer span, a child of its sender's. Returns a function that ends it with a Cause. */
export function traceRun(delivery: Delivery, start: () => void): EndSpan | undefined {
  const api = providers();
  if (!api) {
    start();
    return undefined;
  }
  const attributes = { ...attributesOf(delivery, "run", "process"), "tq.attempt": delivery.attempt };
  const parent = senderContext(api, delivery.metadata);
  const span = api.trace
    .getTracer("tq", VERSION)
    .startSpan(`run ${delivery.taskType}`, { kind: CONSUMER, attributes }, parent);
  api.context.with(parent.setValue(SPAN, span), start);
  return (cause, thrown) => {
    const [name = ""] = Object.entries(Cause).find(([, number]) => number === cause) ?? [];
    span.setAttribute("tq.outcome", name.toLowerCase());
    if (thrown && ["ERROR", "FATAL"].includes(name)) {
      markFailed(span, thrown.type);
      span.addEvent("exception", { "exception.type": thrown.type, "exception.stacktrace": thrown.frames });
    } else if (["ERROR", "TIMEOUT", "FATAL"].includes(name)) markFailed(span, name.toLowerCase());
    span.end();
  };
}

function providers(): Providers | undefined {
  const api = (globalThis as { [PROVIDERS]?: Partial<Providers> })[PROVIDERS];
  return api?.trace && api.context ? (api as Providers) : undefined;
}

/** A task without a trace never joins that in which its worker was started. */
function senderContext(api: Providers, metadata: Carrier): Context {
  const root = api.context.active().deleteValue(SPAN).deleteValue(BAGGAGE);
  const context = guarded(() => api.propagation?.extract(root, metadata, ACCESSOR)) ?? root;
  const [, traceId, spanId, flags = ""] = TRACEPARENT.exec(metadata.traceparent ?? "") ?? [];
  if (!traceId || (context.getValue(SPAN) as Span | undefined)?.spanContext().spanId === spanId)
    return context;
  return context.setValue(SPAN, {
    spanContext: () => ({ traceId, spanId, traceFlags: parseInt(flags, 16), isRemote: true }),
  });
}

function attributesOf(
  { queue = "default", taskId, taskType }: TaskSpec | Delivery,
  name: string,
  type: string,
): object {
  return {
    "messaging.system": "tq",
    "messaging.operation.name": name,
    "messaging.operation.type": type,
    "messaging.destination.name": queue,
    "messaging.message.id": idToText(taskId),
    "tq.task_type": taskType,
  };
}

/** A span has no error messages, since they may quote data. */
function markFailed(span: Span, type: string): void {
  span.setAttribute("error.type", type);
  span.setStatus({ code: ERROR_STATUS, message: type });
}

function guarded<T>(propagate: () => T): T | undefined {
  try {
    return propagate();
  } catch {
    warnOnce("OpenTelemetry's global propagator threw, so only the W3C trace context is passed on");
    return undefined;
  }
}
