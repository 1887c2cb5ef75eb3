// Large values between Node programs. tests/conformance/test_offload.py has Python, S3 and lost objects.
import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { test } from "node:test";
import { setTimeout } from "node:timers/promises";

import * as tq from "tq-sdk";

import { resultOf, until } from "./serving.mjs";

const large = (letter) => letter.repeat(2000);
const refusal = () => Promise.reject(Object.assign(new Error("denied"), { code: "EACCES" }));

/** Serve handlers with a store in memory. `store.fault` runs before each of the worker's transfers. */
function serve(t, handlers) {
  const [objects, queue, log] = [new Map(), randomUUID(), []];
  const plain = {
    get: async (name) => objects.get(name),
    put: async (name, data) => objects.set(name, data),
  };
  const store = {
    get: async (name) => (await store.fault?.("get"), plain.get(name)),
    put: async (name, data) => (await store.fault?.("put"), plain.put(name, data)),
  };
  const note = ({ event }, message) => log.push(`${event}: ${message}`);
  const app = new tq.App({ offload: { store, above: 1024 }, logger: { info() {}, warn: note, error: note } });
  const sender = new tq.App({ offload: { store: plain, above: 1024 } });
  const tasks = Object.entries(handlers).map(([name, handler]) => {
    app.task(name, { queue }, handler);
    return [name, sender.external(name, { queue, maxRetries: 1 })];
  });
  app.work({ queues: [queue], concurrency: 1, signals: false, gracefulShutdownTimeout: 0 });
  t.after(() => app.drain());
  const logged = (pattern) => until(() => log.some((line) => pattern.test(line)));
  return { ...Object.fromEntries(tasks), objects, store, logged };
}

test("every kind of value is offloaded", async (t) => {
  const tasks = serve(t, {
    join: ({ text }, { previous = [] }) => [previous, text].flat().join(""),
    async run({ text, isLast }, ctx) {
      if (isLast) return text;
      const step = await ctx.step("step", () => large("b"));
      await ctx.emit(large("c"));
      const signal = await ctx.waitForSignal("go");
      const flow = tq.chain(
        tq.group(tasks.join.s({ text: step }), tasks.join.s({ text: "-" })),
        tasks.join.s({ text }),
      );
      return ctx.continueAsNew({ text: (await ctx.call("child", flow)) + signal, isLast: true });
    },
  });
  const handle = await tasks.run.send({ text: large("a") });
  await handle.signal("go", large("d"));
  assert.equal(await handle.result(), `${large("b")}-${large("a")}${large("d")}`);
  const items = [];
  for await (const item of handle.stream()) items.push(item);
  assert.deepEqual(items, [large("c")]);
  assert.equal(tasks.objects.size, 8);
});

test("a value above the broker's limits needs a store", async (t) => {
  const { echo } = serve(t, { echo: (input, ctx) => ctx.step("echo", () => input.data) });
  assert.equal((await resultOf(echo, { data: new Uint8Array(11 << 20) })).length, 11 << 20);
  const { id } = await echo.send({ data: large("a") });
  await assert.rejects(
    new tq.App().handle(id).result(),
    (error) => error instanceof tq.OffloadFailed && /has none/.test(error.message),
  );
  assert.throws(() => new tq.App({ offload: { store: "s3://bucket" } }), /get and put/);
  assert.throws(() => tq.s3Store({ send() {} }, { bucket: "b" }), /not an S3Client/);
});

for (const [what, fault, reason] of [
  ["refuses a read", refusal, /refuses access/],
  ["is unavailable", () => Promise.reject(new Error("reset")), /is unavailable/],
]) {
  test(`a store that ${what} parks the task, frees its slot and uses no retry`, async (t) => {
    const { size, store, logged } = serve(t, { size: ({ text }, ctx) => [text.length, ctx.attempt] });
    store.fault = fault;
    const handle = await size.send({ text: large("a") }, { maxRetries: 0 });
    await logged(RegExp(`^task_parked.*the object store.*${reason.source}`));
    assert.deepEqual(await resultOf(size, { text: "" }), [0, 1]);
    store.fault = undefined;
    assert.deepEqual(await handle.result(), [2000, 1]);
  });
}

test("an object that a store without a name lacks is not taken for lost", async (t) => {
  const { size, objects, logged } = serve(t, { size: () => 1 });
  const handle = await size.send({ text: large("a") }, { delay: "50ms" });
  objects.clear();
  await logged(/^task_parked.*may be the wrong one/);
  await handle.cancel({ force: true });
});

test("a slow store does not count toward the timeout, and a write is repeated without the handler", async (t) => {
  let [calls, failures] = [0, 2];
  const { run, store } = serve(t, { run: ({ text }) => setTimeout(20, text + ++calls) });
  store.fault = (method) => (method === "get" ? setTimeout(600) : failures-- > 0 && assert.fail());
  assert.equal(
    await resultOf(run, { text: large("a") }, { timeout: "200ms", maxRetries: 0 }),
    `${large("a")}1`,
  );
});

test("a handler whose result was refused is not called again until the store takes writes", async (t) => {
  let [calls, writes] = [0, 0];
  const { run, store } = serve(t, { run: () => large("a") + ++calls });
  store.fault = () => ++writes <= 2 && refusal();
  assert.equal(await resultOf(run), `${large("a")}2`);
});

test("what a task sends and signals is offloaded", async (t) => {
  let joined;
  const { order, join, objects } = serve(t, {
    join: async ({ text }, ctx) => void (joined = text + (await ctx.waitForSignal("more"))),
    async order(_, ctx) {
      await ctx.sendSignal("tell", await ctx.send("start", join.s({ text: large("a") })), "more", large("b"));
    },
  });
  await resultOf(order);
  await until(() => joined);
  assert.equal(joined, large("a") + large("b"));
  assert.equal(objects.size, 2);
});
