// A run with a long history stays open through its waits.
import assert from "node:assert/strict";
import { after, test } from "node:test";
import { setTimeout } from "node:timers/promises";

import { idFromText } from "../dist/ids.js";
import { Client } from "../dist/transport/client.js";
import { settingsOf } from "../dist/transport/settings.js";
import { gate, resultOf, serve, until } from "./serving.mjs";

/** Save 32 steps and end the run, so that the next one stays warm. */
async function longHistory(ctx) {
  await Promise.all(Array.from({ length: 32 }, (_, number) => ctx.step(`fill ${number}`, () => 0)));
  await ctx.waitForSignal("begin");
}

const client = new Client(settingsOf({}, process.env), { role: "client", pushes: {} });
after(() => client.close());

async function reasonOf({ id }) {
  return (await client.call("GetTask", { taskId: idFromText(id) }, { timeoutMs: 60_000 })).stateReason;
}

const suspendedFor = (handle, name) =>
  until(async () => (await reasonOf(handle)) === `waiting for the signal '${name}'`);
const warm = (handle) => until(async () => (await reasonOf(handle)).includes("; warm on worker"));

async function begin(task) {
  const handle = await task.send();
  await suspendedFor(handle, "begin");
  await handle.signal("begin");
  return handle;
}

test("one run goes through calls, sleeps, several at once and a signal", async (t) => {
  let runs = 0;
  const tasks = serve(
    t,
    {
      one: () => 1,
      async loop(_, ctx) {
        runs++;
        await longHistory(ctx);
        let total = 0;
        for (let turn = 0; turn < 3; turn++) {
          total += await ctx.call("alone", tasks.one.s());
          await ctx.sleep("nap", "2ms");
          const parts = ["a", "b", "c"].map((name) => ctx.call(name, tasks.one.s()));
          for (const part of await Promise.all(parts)) total += part;
        }
        return total + (await ctx.waitForSignal("last"));
      },
    },
    { concurrency: 8 },
  );
  const handle = await begin(tasks.loop);
  await until(async () => (await reasonOf(handle)).startsWith("waiting for the signal 'last'; warm"));
  assert.equal(await handle.status(), "blocked");
  await handle.signal("last", 100);
  assert.deepEqual([await handle.result(), runs], [112, 2]);
});

async function waiter(_, ctx) {
  await longHistory(ctx);
  await ctx.waitForSignal("go");
  return ctx.attempt;
}

test("a warm run gives the last free slot to another task, and uses no attempt", async (t) => {
  const release = gate();
  const tasks = serve(t, { waiter, other: () => release }, { concurrency: 2 });
  const handle = await begin(tasks.waiter);
  await warm(handle);
  const beganMs = performance.now();
  await tasks.other.send();
  await suspendedFor(handle, "go");
  assert.ok(performance.now() - beganMs < 25_000, "it has not waited for the end of its hold");
  release.open();
  await handle.signal("go");
  assert.equal(await handle.result(), 1);
});

test("a drain suspends a warm run", async (t) => {
  const tasks = serve(t, { waiter }, { gracefulShutdownTimeout: 20 });
  const handle = await begin(tasks.waiter);
  await warm(handle);
  await tasks.drain();
  assert.equal(await reasonOf(handle), "waiting for the signal 'go'");
});

test("a wait that a timer could abort ends the run, as it does in a short history", async (t) => {
  const { timed } = serve(t, {
    async timed(_, ctx) {
      await longHistory(ctx);
      await ctx.waitForSignal("go", { signal: AbortSignal.timeout(20_000) });
    },
  });
  await suspendedFor(await begin(timed), "go");
});

test("the timeout counts from the last saved step", async (t) => {
  const { stepping } = serve(t, {
    async stepping(_, ctx) {
      for (let turn = 0; turn < 25; turn++) await ctx.step("work", () => setTimeout(100));
      return ctx.attempt;
    },
  });
  assert.equal(await resultOf(stepping, undefined, { timeout: "2s" }), 1);
});
