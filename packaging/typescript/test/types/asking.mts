// Compiled, and never run, by types.test.mjs.
import { App, type Handle, type Message } from "tq-sdk";
import { z } from "zod";

const signals = { add: z.string(), remove: z.string().transform(Number), show: null };

const cart = new App().task("cart", { unique: "{user}" }, async ({ user }: { user: string }, ctx) => {
  const message = await ctx.receive("next", signals, { timeout: "1h", close: true });
  if (message?.name === "add") await message.reply(message.value.toUpperCase());
  if (message?.name === "remove") await message.reject(message.value.toFixed());
  // @ts-expect-error: a name without a schema has an unknown value
  if (message?.name === "show") await message.reply(message.value.length);
  const plain: Message<"yes" | "no"> | null = await ctx.receive("confirm", ["yes", "no"]);
  // @ts-expect-error: it is null at the timeout
  return user + plain.id;
});

const session = cart.s({ user: "ann" });
export const handle: Promise<Handle<string>> = session.signal("add", "tea");
export const count: Promise<number> = session.ask<number>("add", "tea", { key: "k", timeout: null });
export const checked: Promise<string> = session
  .ask("show", null, { schema: z.number() })
  .then((n) => n.toFixed());
