// Middleware may attach anything to the context, and a handler keeps the types of tq's members.
import { App, type Context } from "tq-sdk";

declare module "tq-sdk" {
  interface Context {
    [key: string]: unknown;
  }
}

const app = new App();
app.use((call, ctx) => {
  ctx.tenant = "acme";
  return call();
});
const audit = (ctx: Context) => ctx.taskId;
const mail = app.task("mail", (_: number) => "sent");
app.task("order", async (_, ctx) => {
  audit(ctx);
  (await ctx.step("count", () => 1)) satisfies number;
  (await ctx.send("mail", mail.s(1))) satisfies string;
});
