// The tasks of tasks.py, in TypeScript's runtime.
import { appendFileSync, existsSync } from "node:fs";
import { createRequire } from "node:module";
import { setTimeout } from "node:timers/promises";

import { App, chain, Fatal, group, RetryLater } from "../../../packaging/typescript/dist/index.mjs";

const { z } = createRequire(new URL("../../../packaging/typescript/", import.meta.url))("zod");
const app = new App();
const task = (name, handler) => app.task(name, { queue: "typescript" }, handler);

function record(ctx, effect) {
  appendFileSync(process.env.LEDGER, `${ctx.taskId} ${effect}\n`);
  return effect;
}

task("checkout", ({ lines, at, serial, blob }) => ({
  at,
  serial: serial + BigInt(lines.reduce((sum, line) => sum + line.count, 0)),
  skus: new Set(lines.map((line) => line.sku)),
  blob: blob.reverse(),
}));

const add = task("add", ({ n, more = 1 }) => n + more);
const total = task("total", (_, ctx) => ctx.previous.reduce((sum, n) => sum + n));

task("fail", ({ is_fatal }, ctx) => {
  throw new (is_fatal ? Fatal : Error)(`attempt ${ctx.attempt}`);
});

task("spell", async ({ word }, ctx) => {
  for (const letter of ctx.attempt > 1 ? word : "void") await ctx.emit(letter);
  if (ctx.attempt === 1) throw new RetryLater();
  return word;
});

const refund = task("refund", ({ charge }, ctx) => void record(ctx, `refund of ${charge}`));

task("order", async ({ gate }, ctx) => {
  const charge = await ctx.step("charge", () => record(ctx, "charge"));
  await ctx.compensate("refund", refund.si({ charge }));
  await ctx.emit("charged");
  await ctx.step("pack", async () => {
    record(ctx, "pack");
    while (gate && !existsSync(gate)) await setTimeout(10);
  });
  const price = await ctx.call("price", chain(group(add.s({ n: 19 }), add.s({ n: 4 })), total.s()));
  await ctx.sleep("cool off", "1ms");
  ctx.progress(0.5, "waiting");
  const approver = await ctx.waitForSignal("approved");
  await ctx.emit("approved");
  return `${charge} of ${price}, approved by ${approver}`;
});

task("cart", async (_, ctx) => {
  const signals = { add: z.object({ sku: z.string(), count: z.number() }), leave: null };
  for (let count = 0; ; ) {
    const { value, reply, reject } = await ctx.receive("next", signals, { timeout: "1h", close: true });
    if (!value) return count;
    await (value.sku === "gone" ? reject("sold out") : reply((count += value.count)));
  }
});

await app.work({ concurrency: 8 });
