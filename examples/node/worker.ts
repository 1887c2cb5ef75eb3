// Runs `checkout`, a durable task that calls Python and then waits for a payment without holding a slot.
import { randomUUID } from "node:crypto";

import { App } from "tq-sdk";

import { declare, type Line } from "./tasks.js";

const app = new App();
const { price } = declare(app);

app.task("checkout", { queue: "orders" }, async (order: { lines: Line[]; customer: string }, ctx) => {
  const total = await ctx.call("price", price.s(order));
  await ctx.emit(`please pay ${total}`);
  const card = await ctx.waitForSignal<string>("paid", { timeout: "1d" });
  const receipt = await ctx.step("receipt", () => randomUUID());
  return `${order.customer} paid ${total} by ${card}; receipt ${receipt}`;
});

await app.work({ concurrency: 100 });
