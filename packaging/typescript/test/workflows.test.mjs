import assert from "node:assert/strict";
import { test } from "node:test";

import * as tq from "tq-sdk";

import { resultOf, serve } from "./serving.mjs";

test("a flow gives its priority and metadata to the members that have none of their own", async (t) => {
  const order = [];
  const handlers = {
    show: ({ name }, { metadata }) => (order.push(name), `${metadata.tenant} ${metadata.step}`),
  };
  const { show } = serve(t, handlers, { concurrency: 1 });
  const flow = tq.group(
    tq.chain(show.si({ name: "inner" })).options({ priority: 100 }),
    show.si({ name: "own" }, { priority: "normal", metadata: { step: "own" } }),
    show.si({ name: "plain" }),
  );

  const handle = await flow
    .options({ priority: "low", metadata: { tenant: "acme", step: "flow" } })
    .send({ priority: "high" });

  assert.deepEqual(await handle.result(), ["acme flow", "acme own", "acme flow"]);
  assert.deepEqual(order, ["plain", "own", "inner"]);
});

test("a flow's delay holds its first tasks, also in a call", async (t) => {
  const { now, caller } = serve(t, {
    now: () => Date.now(),
    caller: (_, ctx) => ctx.call("flow", tq.group(now.si(), now.si()).options({ delay: "300ms" })),
  });
  const sentMs = Date.now();

  assert.ok(Math.min(...(await resultOf(caller))) >= sentMs + 250);
  const late = tq.chain(now.si(), now.si({}, { expires: "1m" }));
  await assert.rejects(late.send({ delay: "1h" }), /expires before it is due/);
  await assert.rejects(tq.chain(now.si({}, { scheduleAt: new Date() })).send({ delay: "1h" }), /drop one/);
});

test("a group above the size of a message reaches the next task, a caller and a handle", async (t) => {
  const firsts = (pages) => pages.map((each) => `${each[0]} ${each.length}`);
  const pages = () => tq.group(Array.from({ length: 6 }, (_, number) => page.si({ number })));
  const { page, merge, caller } = serve(t, {
    page: ({ number }) => Buffer.alloc(2_000_000, number),
    merge: (_, ctx) => firsts(ctx.previous),
    caller: async (_, ctx) => firsts(await ctx.call("pages", pages())),
  });
  const expected = Array.from({ length: 6 }, (_, number) => `${number} 2000000`);

  assert.deepEqual(firsts(await resultOf(pages())), expected);
  assert.deepEqual(await resultOf(tq.chain(pages(), merge.s())), expected);
  assert.deepEqual(await resultOf(caller), expected);
});

test("a step, and a result beside the arguments of its receiver, may each be large", async (t) => {
  const { split, join } = serve(t, {
    split: (_, ctx) => ctx.step("split", () => Buffer.alloc(9_000_000)),
    join: ({ data }, ctx) => [ctx.previous.length, data.length],
  });

  const flow = tq.chain(split.s(), join.s({ data: Buffer.alloc(3_000_000) }));

  assert.deepEqual(await resultOf(flow), [9_000_000, 3_000_000]);
});

test("progress counts the tasks of calls, and failures lists them until a retry", async (t) => {
  const torn = new Set([1, 3]);
  const { page, caller } = serve(t, {
    page({ number }) {
      if (torn.has(number)) throw new tq.Fatal(`page ${number} is torn`);
    },
    caller: (_, ctx) => ctx.call("pages", tq.group([0, 1, 2, 3].map((number) => page.si({ number })))),
  });
  const handle = await caller.send();
  await assert.rejects(handle.result(), tq.TaskFailed);

  assert.deepEqual(await handle.progress(), { done: 2, total: 5, failed: 3, fraction: 0.4, text: "" });
  const [first, second, own, ...others] = await handle.failures();
  assert.match(first.error + second.error, /page 1 is torn[^]*page 3 is torn/);
  assert.deepEqual([own.taskId, others], [handle.id, []]);
  torn.clear();
  await handle.retry();
  await handle.result();
  assert.deepEqual([(await handle.progress()).failed, await handle.failures()], [0, []]);
  await assert.rejects(handle.cancel(), tq.InvalidStatus);
});

test("cancelling again does nothing", async (t) => {
  const handle = await serve(t, { idle() {} }).idle.send({}, { delay: "1h" });
  await handle.cancel();

  await handle.cancel();

  await assert.rejects(handle.cancel({ compensate: false }), tq.InvalidStatus);
});
