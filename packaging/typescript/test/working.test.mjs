import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { once } from "node:events";
import { test } from "node:test";

import * as tq from "tq-sdk";

import { gate, resultOf, serve, until } from "./serving.mjs";

test("a snooze uses no retry, and a thrown value need not be an Error", async (t) => {
  const { run } = serve(t, {
    run: (_, { attempt }) => {
      throw attempt < 3 ? new tq.Snooze("1ms") : attempt;
    },
  });
  await assert.rejects(resultOf(run, {}, { maxRetries: 1 }), {
    cause: "error",
    error: "the handler threw 4",
  });
});

test("RetryLater waits as long as the retry policy says, unless it has its own delay", async (t) => {
  const { run } = serve(t, {
    run: (options, { attempt }) => {
      if (attempt === 1) throw new tq.RetryLater("busy", options);
      return attempt;
    },
  });
  const retry = { strategy: "fixed", base: "1d" };
  const waiting = await run.send({}, { retry });

  assert.equal(await resultOf(run, { after: "1ms" }, { retry }), 2);
  await until(async () => ["failed", "completed"].includes(await waiting.status()));
  assert.equal(await waiting.status(), "failed");
});

test("a result that cannot be serialized dead-letters the task at once", async (t) => {
  const { run } = serve(t, { run: () => ({ page: new WeakMap() }) });
  await assert.rejects(resultOf(run), { cause: "fatal", message: /result.page is a WeakMap/ });
});

test("a timeout aborts the signal and refuses steps, and the slot stays taken", async (t) => {
  const [release, seen] = [gate(), []];
  const slow = async (_, ctx) => {
    if (!ctx.signal.aborted) await once(ctx.signal, "abort");
    await ctx.step("late", () => seen.push("step")).catch((error) => seen.push(error.name));
    await release;
    seen.push("settled");
  };
  const tasks = serve(t, { slow, next: () => seen.push("next") }, { concurrency: 1 });
  await assert.rejects(resultOf(tasks.slow, {}, { timeout: "50ms", maxRetries: 0 }), { cause: "timeout" });
  const next = await tasks.next.send();
  assert.equal(await next.status(), "pending");
  release.open();
  await next.result();
  assert.deepEqual(seen, ["Stopped", "settled", "next"]);
});

test("a cancelled task saves its step, and the compensation after it is sent", async (t) => {
  const [started, undone] = [gate(), gate()];
  const book = async (_, ctx) => {
    const room = await ctx.step("book", () => (started.open(), once(ctx.signal, "abort").then(() => 12)));
    await ctx.compensate("release", tasks.release.si({ room }));
    await ctx.step("never", () => undone.open("a step ran"));
  };
  const tasks = serve(t, { book, release: ({ room }) => undone.open(room) });
  const handle = await tasks.book.send();
  await started;
  await assert.rejects(handle.cancel(), tq.InvalidStatus);
  await handle.cancel({ force: true });
  assert.equal(await undone, 12);
});

test("a drain lets the step finish, and another worker goes on without a retry", async (t) => {
  const [started, release, calls] = [gate(), gate(), []];
  const run = async (_, ctx) => {
    await ctx.step("first", () => (calls.push("first"), started.open(), release));
    return ctx.step("second", () => calls.push("second"));
  };
  const first = serve(t, { run }, { gracefulShutdownTimeout: "2m" });
  const handle = await first.run.send({}, { maxRetries: 0 });
  await started;
  const draining = first.drain();
  await until(() => first.warnings.includes("draining"));
  release.open();
  await draining;
  assert.deepEqual(calls, ["first"]);
  serve(t, { run }, { queues: [first.queue] });
  assert.equal(await handle.result(), 2);
});

test("a handler that outlasts the drain is stopped and requeued", async (t) => {
  const [started, stopped] = [gate(), gate()];
  const { run, drain } = serve(t, {
    run: (_, ctx) => (started.open(), once(ctx.signal, "abort").then(stopped.open)),
  });
  const handle = await run.send({}, { maxRetries: 0 });
  await started;
  await Promise.all([drain(), stopped]);
  await until(async () => (await handle.status()) === "pending");
});

test("a handler that catches Stopped in a loop does not block the worker", async (t) => {
  const stubborn = async (_, ctx) => {
    if (!ctx.signal.aborted) await once(ctx.signal, "abort");
    for (;;) await ctx.step("again", () => 1).catch(() => {});
  };
  const tasks = serve(t, { stubborn, next: () => "ran" }, { concurrency: 1 });
  await assert.rejects(resultOf(tasks.stubborn, {}, { timeout: "10ms", maxRetries: 0 }), tq.TaskFailed);
  assert.equal(await resultOf(tasks.next), "ran");
});

test("a handler that ignores a previous result causes one warning", async (t) => {
  const warn = t.mock.method(process, "emitWarning", () => undefined);
  const { nine, nothing, reads, ignores } = serve(t, {
    nine: () => 9,
    nothing: () => undefined,
    reads: async (_, ctx) => {
      const read = await ctx.step("read", () => ctx.previous);
      await ctx.sleep("replay", "1ms");
      return read;
    },
    ignores: ({ n }) => n * 2,
  });
  const run = async (...members) => (await tq.chain(members).send()).result();

  assert.equal(await run(nine.s(), ignores.si(), nothing.si(), ignores.s(), nine.si(), reads.s()), 9);
  assert.equal(warn.mock.callCount(), 0);
  await run(nine.s(), ignores.s(), ignores.s());
  assert.equal(warn.mock.callCount(), 1);
  assert.match(warn.mock.calls[0].arguments[0], /'ignores' ignored .* read ctx.previous/);
});

test("a scheduled task reads its due time, and any other has none", async (t) => {
  const [app, queue, due] = [new tq.App(), randomUUID(), gate()];
  const report = app.task("report", { queue }, (_, ctx) => ctx.scheduledAt ?? "none");
  const note = app.task("note", { queue }, (_, ctx) => due.open([ctx.previous, ctx.scheduledAt]));
  app.schedule(queue, tq.chain(report.s(), note.s()), { every: "1s" });
  app.work({ queues: [queue], signals: false });
  t.after(() => app.drain());
  const [first, second] = await due;
  assert.ok(first instanceof Date);
  assert.deepEqual(second, first);
  assert.equal(await resultOf(report), "none");
  assert.equal(await resultOf(report, {}, { metadata: { "tq.scheduled_at": "1" } }), "none");
});

test("middleware that calls the handler again repeats no finished step", async (t) => {
  const [queue, effects] = [randomUUID(), []];
  const app = new tq.App({ logger: { info() {}, warn() {}, error() {} } });
  app.use((call) => call().catch(call));
  const work = (name, failing) => {
    effects.push(name);
    if (name === failing && effects.indexOf(name) === effects.length - 1) throw new Error("once");
  };
  const retry = { strategy: "fixed", base: "1ms" };
  const order = app.task("order", { queue, retry }, async ({ failing }, ctx) => {
    for (const name of ["charge", "ship"]) await ctx.step(name, () => work(name, failing));
  });
  app.work({ queues: [queue], signals: false });
  t.after(() => app.drain());
  await resultOf(order, { failing: "ship" });
  assert.deepEqual(effects.splice(0), ["charge", "ship", "ship"]);
  await resultOf(order, { failing: "charge" }, { maxRetries: 0 });
  assert.deepEqual(effects, ["charge", "charge", "ship"]);
});
