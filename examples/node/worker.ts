// Runs `checkout`, a durable task that calls Python and then waits for a payment without holding a slot.
import { randomUUID } from "node:crypto";

import { App } from "tq-sdk";

import { declare, type Line } from "./tasks.js";

const app = new App();
const { price } = declare(app);

app.use(async (call, ctx) => {
  const began = performance.now();
  try {
    return await call();
  } finally {
    console.log(`a run of ${ctx.taskType} took ${Math.round(performance.now() - began)} ms`);
  }
});

app.task("checkout", { queue: "orders" }, async (order: { lines: Line[]; customer: string }, ctx) => {
  const total = await ctx.call("price", price.s(order));
  await ctx.emit(`please pay ${total}`);
  const card = await ctx.waitForSignal<string>("paid", { timeout: "1d" });
  const receipt = await ctx.step("receipt", () => randomUUID());
  return `${order.customer} paid ${total} by ${card}; receipt ${receipt}`;
});

const report = app.task("report", () => console.log("the shop is open"));
app.schedule("morning report", report.s(), { cron: "0 9 * * *", tz: "Europe/London" });

await app.work(); // until SIGTERM or Ctrl-C
