// Stands in for the guide's tasks.js. The first attempt fails, and "Slow" ends only in a drain.
import { setTimeout } from "node:timers/promises";
import { App, RetryLater } from "tq-sdk";

export const app = new App();
export const greet = app.task("greet", async ({ name }, ctx) => {
  await ctx.emit(ctx.attempt === 1 ? "Void, " : "Hello, ");
  if (ctx.attempt === 1) throw new RetryLater("again", { after: "1ms" });
  if (name === "Slow") {
    console.log(JSON.stringify({ event: "slow" }));
    while (!ctx.draining) await setTimeout(10);
  }
  await ctx.emit(name);
  return `Hello, ${name}`;
});
