// A worker's context has the idempotency key, and a test's own `Context` object needs none.
import { App, type Context, type Handler, type Middleware, type TaskContext } from "tq-sdk";

declare const double: Omit<TaskContext, "idempotencyKey" | "publish">;
const handler: Handler<{ id: number }, string> = (_, ctx: Context) => ctx.taskId;
const middleware: Middleware = (call) => call();
await middleware(async () => handler({ id: 1 }, double), double);

const app = new App();
const old = app.task("old", handler);
app.task("with options", { queue: "q" }, handler);
declare const input: import("tq-sdk").Schema<string, { id: number }>;
app.task("with a schema", { input }, handler);

// The options of a signal need no key.
declare const abortable: { signal?: AbortSignal };
declare const delivery: { signal?: AbortSignal; timeout?: number | null };
await (await old.send({ id: 1 })).signal("go", 1, abortable);
await old.s({ id: 1 }).signal("go", 1, delivery);

app.use(middleware);
app.task("new", (_, ctx) => ctx.step("charge", (): string => ctx.idempotencyKey));
app.use((call, ctx) => ctx.idempotencyKey && call());

// Middleware can cast the context to an application's own extension of it.
interface AppContext extends Context {
  tenant: string;
}
app.use((call, ctx) => {
  (ctx as AppContext).tenant = "acme";
  (ctx as Context & { user: string }).user = "ada";
  return call();
});

// A named task keeps its result's type, and a read has that of its schema or default.
app.task("publishes", (_, ctx) => ctx.publish("stage", "paid"));
const named = old.named(7).handle();
(await named.result()) satisfies string;
(await named.read<string>("stage", { default: "queued" })) satisfies string;
// @ts-expect-error the default is null
(await named.read("order", { schema: input, default: null })) satisfies { id: number };
// @ts-expect-error a boolean is no key
old.named(true);

// A handler sends, and a test's own `TaskContext`, a cast and a program's own `send` still compile.
declare const withoutSends: Omit<TaskContext, "send" | "sendSignal">;
const keyed: Handler<object, string, TaskContext> = (_, ctx) => ctx.idempotencyKey;
await keyed({}, withoutSends);
app.task("keyed", keyed);
app.task("sends", async (_, ctx) => {
  const id: string = await ctx.send("mail", old.s({ id: 1 }));
  for (const to of [id, named, old.s({ id: 1 })]) await ctx.sendSignal("tell", to, "go", 1);
  // @ts-expect-error a task is not a call
  await ctx.send("mail", old);
  (ctx as TaskContext & { user: string }).user = "ada";
  const services = { send: (count: number) => count };
  return { ...services, ...ctx }.send(1);
});

interface Mailing extends TaskContext {
  send(to: string, body: string): Promise<void>;
}
app.task("own send", (_, ctx: TaskContext) => (ctx as Mailing).send("ada", "hello"));
