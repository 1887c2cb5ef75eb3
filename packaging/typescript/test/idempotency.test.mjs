import assert from "node:assert/strict";
import { test } from "node:test";

import { Fatal } from "tq-sdk";

import { deriveKey } from "../dist/working/idempotency.js";
import { resultOf, serve, until } from "./serving.mjs";

const keyOf = (handle, restarts, name, occurrence = 1) =>
  deriveKey("default", { taskType: "bill", taskId: handle.id, restarts }, name && { name, occurrence });

test("a task without steps keeps its key in a retry, and gets another when it continues as new", async (t) => {
  const keys = [];
  const { bill } = serve(t, {
    async bill(_, ctx) {
      if (keys.push(ctx.idempotencyKey) === 1) throw new Error("lost");
      if (!ctx.restarts) await ctx.continueAsNew({});
    },
  });
  const handle = await bill.send();
  await handle.result();
  assert.deepEqual(keys, [keyOf(handle, 0), keyOf(handle, 0), keyOf(handle, 1)]);
});

test("each turn, inner step and branch has its own key in every attempt", async (t) => {
  const keys = [];
  const { bill } = serve(t, {
    async bill(_, ctx) {
      const charge = async () => {
        await Promise.resolve();
        if (keys.push(ctx.idempotencyKey) === 2) throw new Error("lost");
      };
      await ctx.step("charge", charge);
      await ctx.step("charge", charge);
      await ctx.step("pay", () => ctx.step("auth", charge).then(charge));
      await Promise.all([ctx.step("a", charge), ctx.step("b", charge)]);
    },
  });
  const handle = await bill.send();
  await handle.result();
  const steps = [["charge"], ["charge", 2], ["charge", 2], ["pay/auth"], ["pay"], ["a"], ["b"]];
  assert.deepEqual(
    keys,
    steps.map((step) => keyOf(handle, 0, ...step)),
  );
});

test("a read between steps is fatal", async (t) => {
  const { bill } = serve(t, { bill: (_, ctx) => ctx.step("first", () => 1).then(() => ctx.idempotencyKey) });
  await assert.rejects(resultOf(bill), { message: /Fatal.*read it inside/ });
});

test("a program can keep a key of its own on the context", async (t) => {
  const { pay } = serve(t, {
    async pay(_, ctx) {
      ctx.idempotencyKey = "mine";
      await ctx.step("charge", () => 0);
      return ctx.idempotencyKey;
    },
  });
  assert.equal(await resultOf(pay), "mine");
});

test("a task that has started over, or can undo its named child, is warned", async (t) => {
  const warned = [];
  const note = ({ message }) => warned.push(...(/calls (\w+) by a name/.exec(message)?.slice(1) ?? []));
  process.on("warning", note);
  t.after(() => process.off("warning", note));
  const { order, early, late, plain, undone } = serve(t, {
    undone: () => 0,
    early: () => 0,
    late: () => 0,
    plain: () => 0,
    async order(_, ctx) {
      await ctx.call("named", (ctx.restarts ? late : early).named(ctx.taskId).s({}));
      await ctx.call("plain", plain.s({}));
      if (ctx.restarts) return;
      await ctx.call("undone", undone.named(ctx.taskId).s({}), { compensate: plain.si({}) });
      await ctx.continueAsNew({});
    },
  });
  await resultOf(order);
  assert.deepEqual(warned, ["undone", "late"]);
  await assert.rejects(order.named(7).s({}).signal("paid"), /is named, so it runs only once/);
});

test("children and compensations get their ids from their steps, as in Python", async (t) => {
  const ids = {};
  const { bill, note } = serve(t, {
    note({ what }, ctx) {
      ids[what] = ctx.taskId;
    },
    async bill(_, ctx) {
      await ctx.call("pay", note.s({ what: "first" }));
      await ctx.call("pay", note.s({ what: "second" }), { compensate: note.si({ what: "refund" }) });
      await ctx.compensate("pay", note.si({ what: "release" }));
      throw new Fatal("sold out");
    },
  });
  const handle = await bill.send();
  await assert.rejects(handle.result(), { message: /sold out/ });
  await until(() => ids.refund);
  const idOf = (role, occurrence) =>
    deriveKey(role, { taskType: "bill", taskId: handle.id, restarts: 0 }, { name: "pay", occurrence });
  assert.deepEqual(ids, {
    first: idOf("tq child", 1),
    second: idOf("tq child", 2),
    refund: idOf("tq child compensation", 2),
    release: idOf("tq compensation", 1),
  });
});
