// Withdrawn calls, the errors of other tasks, and waits for their results.
import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { test } from "node:test";

import * as tq from "tq-sdk";

import { gate, reaches, resultOf, serve, until } from "./serving.mjs";

/** Call `child`, and withdraw the call when the signal "cancel" comes. */
async function untilCancelled(ctx, child, options) {
  const stop = new AbortController();
  const call = ctx.call("charge", child, { ...options, signal: stop.signal });
  call.catch(() => undefined);
  await ctx.waitForSignal("cancel");
  stop.abort();
}

for (const then of ["returns", "waits"]) {
  test(`a withdrawn call's child is cancelled if the task then ${then}`, async (t) => {
    const [effects, taskId] = [[], randomUUID()];
    const { app, order, charge } = serve(t, {
      charge: async (_, ctx) => (await ctx.sleep("authorize", "1h"), effects.push("charge")),
      async order(_, ctx) {
        await untilCancelled(ctx, charge.s({}, { taskId }));
        if (then === "waits") await ctx.sleep("later", "20ms");
        return "cancelled";
      },
    });
    const handle = await order.send();
    await reaches(handle, "blocked");

    await handle.signal("cancel");

    assert.equal(await handle.result(), "cancelled");
    assert.deepEqual([await app.handle(taskId).status(), effects], ["cancelled", []]);
  });
}

test("a child that completes all the same is undone, and a retry then calls it anew", async (t) => {
  const [effects, running, released] = [[], gate(), gate()];
  const { order, charge, refund } = serve(t, {
    charge: async (_, ctx) => (running.open(), await released, effects.push(ctx.taskId), ctx.taskId),
    refund: (_, ctx) => void effects.push(`refund ${ctx.previous}`),
    async order(_, ctx) {
      const stop = new AbortController();
      const paying = ctx.call("charge", charge.s(), { compensate: refund.s(), signal: stop.signal });
      const reserving = ctx.step("reserve", async () => {
        await running;
        if (ctx.attempt === 1) throw new Error("no stock");
      });
      try {
        return (await Promise.all([paying, reserving]))[0];
      } catch (error) {
        stop.abort();
        await ctx.step("alert", () => null);
        released.open();
        await until(() => effects.length === 2);
        throw error;
      }
    },
  });

  const second = await resultOf(order);

  assert.deepEqual(effects, [effects[0], `refund ${effects[0]}`, second]);
  assert.notEqual(second, effects[0]);
});

test("a failure has its cause and the task's error, on a handle and in every run of a caller", async (t) => {
  class CardDeclined extends Error {
    name = "CardDeclined";
    code = "funds";
  }
  const summary = ({ cause, exception: error }) =>
    error instanceof Error && [cause, error.name, error.message, error.code];
  const { order, inStep, charge } = serve(t, {
    charge: () => Promise.reject(new CardDeclined("postgres://ann:hunter2@db")),
    async order(_, ctx) {
      const failure = await ctx.call("charge", charge.s({}, { maxRetries: 0 })).catch((error) => error);
      await ctx.sleep("replay", "20ms");
      return summary(failure);
    },
    async inStep(_, ctx) {
      const pay = () => ctx.call("charge", charge.s({}, { maxRetries: 0 }));
      const failure = await ctx.step("pay", pay).catch((error) => error);
      await ctx.sleep("replay", "20ms");
      return summary(failure);
    },
  });

  const direct = await resultOf(charge, {}, { maxRetries: 0 }).catch(summary);

  assert.deepEqual(direct, ["error", "CardDeclined", direct[2], "funds"]);
  assert.match(direct[2], /^postgres:(?!.*hunter2).*@db$/);
  assert.deepEqual(await resultOf(order), direct);
  assert.deepEqual(await resultOf(inStep), direct);
  const members = await tq.group([charge.s({}, { maxRetries: 0 })], { returnExceptions: true }).send();
  const [member] = await members.result();
  assert.deepEqual(summary(member).slice(1), direct.slice(1)); // a group stores no cause
});

test("waitForResult frees the slot, and gives another task's result, failure or absence", async (t) => {
  const { report, mail } = serve(
    t,
    {
      report: async (_, ctx) => (await ctx.waitForSignal("pages")) || Promise.reject(new tq.Fatal("empty")),
      mail: ({ id, timeout }, ctx) =>
        ctx.waitForResult("report", id, { timeout }).catch((error) => error.taskId ?? error.name),
    },
    { concurrency: 1 },
  );
  const [good, bad] = [await report.send(), await report.send()];
  const mails = [await mail.send({ id: good.id }), await mail.send({ id: bad.id })];
  for (const each of mails) await reaches(each, "blocked");
  assert.equal(await resultOf(mail, { id: good.id, timeout: "20ms" }), "TimeoutError");

  await good.signal("pages", 3);
  await bad.signal("pages", 0);

  assert.deepEqual(await Promise.all(mails.map((each) => each.result())), [3, bad.id]);
  await assert.rejects(resultOf(mail, { id: randomUUID() }, { maxRetries: 0 }), /no task/);
});

test("only { start: true } starts the receiver of a signal", async (t) => {
  const { app, queue, cart, tell } = serve(t, {
    cart: (_, ctx) => ctx.waitForSignal("paid"),
    tell: ({ start }, ctx) => ctx.sendSignal("tell", mine, "paid", 7, { start }).catch((error) => error.name),
  });
  const mine = cart.s({}, { uniqueKey: queue });
  for (const send of [() => mine.signal("paid"), () => mine.ask("paid")])
    await assert.rejects(send, { name: "TaskNotFound", message: /start: true/ });
  assert.deepEqual([await resultOf(tell, { start: false }), await mine.find()], ["TaskNotFound", null]);

  const handle = await mine.signal("other", null, { start: true });

  assert.equal((await mine.find()).id, handle.id);
  assert.equal(await app.external("other").s({}, { uniqueKey: queue }).find(), null);
  await resultOf(tell, { start: false });
  assert.equal(await handle.result(), 7);
});
