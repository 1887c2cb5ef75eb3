import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { once } from "node:events";
import { test } from "node:test";

import { App, BadRequest, NoReply, PayloadTooLarge, TaskNotFound, TimeoutError } from "tq-sdk";

import { reaches, serve, serveLeniently, until } from "./serving.mjs";

const refusing = { "~standard": { version: 1, validate: () => ({ issues: [{ message: "no" }] }) } };

test("an order is found by its key, and read in every status", async (t) => {
  const { order } = serve(t, {
    async order(_, ctx) {
      ctx.publish("stage", "new");
      ctx.publish("coupon", null);
      await ctx.step("invoice", () => ctx.step("inner", () => ctx.publish("stage", "unpaid")));
      const message = await ctx.receive("next", ["pay"]);
      ctx.publish("paid", message.value);
      await message.reply();
      await ctx.waitForSignal("ship");
      ctx.publish("stage", "shipped");
    },
  });
  const named = order.named(randomUUID());
  const handle = named.handle();
  await assert.rejects(handle.read("stage", { default: "queued" }), TaskNotFound);
  assert.equal(await (await named.send()).read("coupon", { timeout: null, default: 1 }), null);
  await reaches(handle, "blocked");
  assert.equal(await handle.read("paid", { default: undefined }), undefined);
  await assert.rejects(handle.read("paid", { timeout: "10ms" }), TimeoutError);
  await assert.rejects(handle.read("stage", { schema: refusing }), BadRequest);
  await handle.ask("pay", 5, { timeout: null });
  assert.deepEqual([await handle.read("paid"), await handle.read("stage")], [5, "unpaid"]);
  await handle.signal("ship");
  await assert.rejects(handle.read("parcel", { timeout: null }), NoReply);
  assert.equal(await (await named.send()).read("stage"), "shipped");
});

test("a replay of branches never shows a lower count", async (t) => {
  const seen = [];
  const { count, app } = serve(t, {
    async count(_, ctx) {
      let done = 0;
      ctx.publish("done", done);
      const work = (name) => ctx.step(name, () => 1).then(() => ctx.publish("done", ++done));
      const look = async () => seen.push(await app.handle(ctx.taskId).read("done"));
      await Promise.all([...["a", "b", "c"].map(work), ctx.attempt > 1 && ctx.step("look", look)]);
      if (ctx.attempt === 1) throw new Error("lost");
    },
  });
  await (await count.send()).result();
  assert.deepEqual(seen, [3]);
});

test("a replay that fails early stores nothing, and a retry replaces the value of a catch block", async (t) => {
  const seen = [];
  const { sync, app } = serveLeniently(t, {
    async sync(_, ctx) {
      seen.push(await app.handle(ctx.taskId).read("health", { default: "none" }));
      ctx.publish("health", "fine");
      if (ctx.attempt === 2) throw new Error("early");
      await ctx.step("open", () => 1);
      try {
        await ctx.step("sync", () => assert.equal(ctx.attempt, 3));
      } catch (error) {
        ctx.publish("health", "broken");
        throw error;
      }
    },
  });
  const handle = await sync.send();
  await handle.result();
  assert.deepEqual([...seen, await handle.read("health")], ["none", "broken", "broken", "fine"]);
});

test("a value is stored while the task works on, and before its step is saved", async (t) => {
  const { busy, app } = serve(t, {
    async busy(_, ctx) {
      const own = app.handle(ctx.taskId);
      ctx.publish("stage", "working");
      const first = await own.read("stage", { timeout: null });
      await ctx.step("work", () => ctx.publish("stage", "saved"));
      return [first, await own.read("stage")];
    },
  });
  assert.deepEqual(await (await busy.send()).result(), ["working", "saved"]);
});

test("bad input throws, and names beyond those of earlier rounds warn once", async (t) => {
  const { grow, warnings } = serve(t, {
    async grow(_, ctx) {
      ctx.publish("turn", ctx.restarts);
      for (let number = 1; number < 100; number++) ctx.publish(`${ctx.restarts}.${number}`, 1);
      for (const name of ["", "n".repeat(201), 7, "a\nb"])
        assert.throws(() => ctx.publish(name, 1), BadRequest);
      assert.throws(() => ctx.publish("turn", () => 1), BadRequest);
      assert.throws(() => ctx.publish("turn", new Uint8Array(2 ** 20 - 50)), PayloadTooLarge);
      assert.throws(() => ctx.publish("one too many", 1), PayloadTooLarge);
      if (ctx.restarts < 2) await ctx.continueAsNew({});
    },
  });
  const handle = await grow.send();
  await handle.result();
  assert.equal(await handle.read("turn"), 2);
  assert.equal(warnings.filter((event) => event === "publish_refused").length, 1);
});

test("a name gives Python's id, and excludes unique keys and debounce", async () => {
  const app = new App();
  const order = app.external("order");
  for (const key of [7, "7", 7n])
    assert.equal(order.named(key).handle().id, "6cd7bd6a-2974-5dbe-b722-d99b1e251b22");
  for (const key of ["", true, null, 7.5, 2 ** 53, [7], "\ud800"])
    assert.throws(() => order.named(key), BadRequest);
  assert.throws(() => order.handle(), BadRequest);
  assert.throws(() => app.external("cart", { unique: "all" }).named(7), /named cannot be combined/);
  assert.throws(() => order.named(7).s({}, { debounce: "1s" }), /named cannot be combined/);
  await assert.rejects(order.named(7).send({}, { uniqueKey: "k" }), /named cannot be combined/);
});

test("a step that is saved after a cancel keeps its values", async (t) => {
  const { order, app } = serve(t, {
    async order(_, ctx) {
      await ctx.step("ship", async () => {
        await Promise.all([once(ctx.signal, "abort"), app.handle(ctx.taskId).cancel({ force: true })]);
        ctx.publish("parcel", 7);
      });
    },
  });
  const handle = await order.send();
  await until(() => handle.read("parcel", { default: 0 }));
  assert.equal(await handle.read("parcel"), 7);
});
