// Schedules, middleware, the logger, traces and schemas.
import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { test } from "node:test";
import { setTimeout } from "node:timers/promises";

import { context, propagation, trace } from "@opentelemetry/api";
import { InMemorySpanExporter, NodeTracerProvider, SimpleSpanProcessor } from "@opentelemetry/sdk-trace-node";
import pino from "pino";
import * as tq from "tq-sdk";
import * as v from "valibot";
import { z } from "zod";

import { gate, reaches, resultOf, until } from "./serving.mjs";

/** Return an App that logs through pino, a function that adds a task to its queue, and one that starts it. */
function setUp(t, options = {}) {
  const [queue, lines] = [randomUUID(), []];
  const app = new tq.App({ logger: pino({}, { write: (line) => lines.push(JSON.parse(line)) }), ...options });
  t.after(() => app.drain());
  return {
    app,
    queue,
    lines,
    task: (name, handler, options) => app.task(name, { queue, maxRetries: 0, ...options }, handler),
    work: () => void app.work({ queues: [queue], signals: false }),
  };
}

test("schedules run a call and a chain, and one that the broker rejects stops neither", async (t) => {
  const [{ app, task, work, lines }, seen] = [setUp(t), new Set()];
  const note = task("note", ({ text }, ctx) => (seen.add(text ?? `after ${ctx.previous}`), "one"), {
    expires: "1h",
  });
  const step = task("step", (_, ctx) => (seen.add(`after ${ctx.previous}`), "one"));
  app.schedule(randomUUID(), note.s({ text: "call" }), { every: "1s" });
  app.schedule(randomUUID(), tq.chain(step.s(), step.s()), { every: 1, overlap: "skip" });
  app.schedule(randomUUID(), step.s(), { cron: "*/15 9-17 * * mon#1", tz: "Asia/Tokyo" });
  app.schedule("never", step.s(), { cron: "0 0 30 2 *" });
  work();
  await until(() => seen.has("call") && seen.has("after one"));
  assert.deepEqual(
    lines.filter(({ level }) => level === 50).map(({ msg }) => msg.split(":")[0]),
    ["the schedule 'never' does not run"],
  );
});

test("a schedule that cannot run is refused when it is declared", () => {
  const app = new tq.App();
  const task = app.external("task");
  app.schedule("taken", task.s(), { cron: "@daily" });
  assert.throws(() => app.schedule("taken", task.s(), { every: 1 }), /already registered/);
  for (const [flow, options, message] of [
    [task, { every: 1 }, /such as task.s/],
    [task.s(), {}, /either cron/],
    [task.s(), { cron: "* * * * *", every: 1 }, /either cron/],
    [task.s(), { cron: "0 0 3 * * *" }, /five fields/],
    [task.s(), { cron: "0 25 * * *" }, /five fields/],
    [task.s(), { cron: "@daily", tz: "Mars/Base" }, /IANA/],
    [task.s(), { every: "10ms" }, /at least a second/],
    [task.s(), { every: 1, tz: "Asia/Tokyo" }, /no time zone/],
    [task.s(), { every: 1, overlap: "never" }, /'allow' or 'skip'/],
    [task.s({}, { delay: 1 }), { every: 1 }, /delay/],
    [tq.chain(task.s(), task.s({}, { expires: 1 })), { every: 1 }, /expires/],
    [tq.group(Array(100).fill(task.s())), { every: 1 }, /more than 100/],
    [task.s({ text: "x".repeat(9000) }), { every: 1 }, /8192 bytes/],
  ])
    assert.throws(
      () => app.schedule("new", flow, options),
      (error) => error instanceof tq.TqError && message.test(error.message),
    );
});

test("middleware wraps each run, unwinds at a wait, and decides the outcome", async (t) => {
  const [{ app, task, work, lines }, seen] = [setUp(t), []];
  app.use(async (call, ctx) => {
    const result = await call();
    seen.push(`${ctx.taskType} ${result instanceof tq.Snooze ? "waits" : result}`);
    return result;
  });
  app.use((call) => call().catch((error) => `caught ${error.message}`));
  const [waits, fails] = [
    task("waits", (_, ctx) => ctx.waitForSignal("go")),
    task("fails", () => assert.fail("it")),
  ];
  work();
  const handle = await waits.send();
  await reaches(handle, "blocked");
  await handle.signal("go", "on");
  assert.deepEqual([await handle.result(), await resultOf(fails)], ["on", "caught it"]);
  assert.deepEqual(seen, ["waits waits", "waits on", "fails caught it"]);
  assert.deepEqual(
    lines.filter(({ level }) => level > 30),
    [],
  );
  assert.throws(() => app.use(() => 1), /before app.work/);
});

test("a wait that the handler left open does not end the run during slow middleware", async (t) => {
  const { app, task, work } = setUp(t);
  app.use(async (call) => setTimeout(50, await call()));
  const run = task("run", (_, ctx) => (ctx.sleep("left", "1h"), "done"));
  work();
  assert.equal(await resultOf(run), "done");
});

test("the logger gets a failure with its task, and one that throws harms nothing", async (t) => {
  const logged = setUp(t);
  const fails = logged.task("fails", () =>
    Promise.reject(Object.assign(new Error("no"), { token: "s3cret" })),
  );
  logged.work();
  const { taskId } = await resultOf(fails).catch((error) => error);
  const line = logged.lines.find(({ event }) => event === "task_failed");
  assert.deepEqual([line.level, line.task_id, line.msg.split("\n")[0]], [40, taskId, "Error: no"]);
  assert.doesNotMatch(JSON.stringify(logged.lines), /s3cret/);

  t.mock.method(process.stderr, "write", () => true);
  const broken = setUp(t, { logger: { info: assert.fail, warn: assert.fail, error: assert.fail } });
  const run = broken.task("run", () => 1);
  broken.work();
  assert.equal(await resultOf(run), 1);
  assert.throws(() => new tq.App({ logger: {} }), tq.BadRequest);
});

for (const [library, input] of Object.entries({
  zod: z.object({ lines: z.array(z.number()), note: z.string().default("none") }),
  valibot: v.object({ lines: v.array(v.number()), note: v.optional(v.string(), "none") }),
  "asynchronous valibot": v.objectAsync({
    lines: v.arrayAsync(v.number()),
    note: v.optional(v.string(), "none"),
  }),
})) {
  test(`a schema of ${library} checks the input at the send and in the worker`, async (t) => {
    const { app, queue, task, work } = setUp(t);
    const run = task("run", (given) => given, { input, maxRetries: 3 });
    work();
    assert.deepEqual(await resultOf(run, { lines: [1] }), { lines: [1], note: "none" });
    const isRefusal = (error) => error instanceof tq.InvalidInput && error.issues[0].path === "lines.0";
    await assert.rejects(run.sendMany([{ lines: [] }, { lines: ["1"] }]), isRefusal);
    await assert.rejects(async () => tq.group(run.s({ lines: ["1"] })).send(), isRefusal);
    await assert.rejects(resultOf(app.external("run", { queue }), { lines: ["1"] }), {
      cause: "fatal",
      error: /^InvalidInput: run: input.lines.0: /,
    });
  });
}

test("a trace and its baggage continue from a send through a task to its child", async (t) => {
  const exporter = new InMemorySpanExporter();
  new NodeTracerProvider({ spanProcessors: [new SimpleSpanProcessor(exporter)] }).register();
  t.after(() => [trace, context, propagation].forEach((api) => api.disable()));
  const [{ task, work }, inChild] = [setUp(t), gate()];
  const child = task("child", () => inChild.open(propagation.getActiveBaggage()?.getEntry("tenant").value));
  const quote = () => 1;
  const parent = task("parent", async (_, ctx) => {
    await ctx.step("quote 7", quote);
    await ctx.call("child", child.s());
    assert.fail("s3cret");
  });
  const plain = task("plain", () => trace.getActiveSpan().spanContext().traceId);
  const baggage = propagation.setBaggage(
    context.active(),
    propagation.createBaggage({ tenant: { value: "acme" } }),
  );
  const traceId = await trace.getTracer("test").startActiveSpan("request", {}, baggage, async (span) => {
    work();
    await assert.rejects(resultOf(parent));
    return span.spanContext().traceId;
  });

  const spans = exporter.getFinishedSpans();
  const label = (span) => span?.name;
  const parentOf = (span) =>
    spans.find((each) => each.spanContext().spanId === span.parentSpanContext.spanId);
  assert.equal(await inChild, "acme");
  assert.ok(spans.every((span) => span.spanContext().traceId === traceId));
  assert.equal(label(parentOf(spans.find((span) => label(span) === "run child"))), "run parent");
  assert.deepEqual(
    [label(parentOf(spans.at(-1))), spans.at(-1).status],
    ["submit parent", { code: 2, message: "AssertionError" }],
  );
  const [step, ...others] = spans.filter((span) => span.attributes["tq.step"] === "quote 7");
  assert.deepEqual([step.name, label(parentOf(step)), others], ["step quote", "run parent", []]);
  assert.equal(spans.at(-1).events[0].attributes["exception.type"], "AssertionError");
  assert.doesNotMatch(JSON.stringify(spans.map((span) => span.events)), /s3cret/);
  assert.notEqual(await resultOf(plain), traceId);

  propagation.disable();
  const traceparent = `00-${"a".repeat(32)}-${"b".repeat(16)}-01`;
  assert.equal(await resultOf(plain, {}, { metadata: { traceparent } }), "a".repeat(32));
});
