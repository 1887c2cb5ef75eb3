// A worker's context has the idempotency key, and a test's own `Context` object needs none.
import { App, type Context, type Handler, type Middleware, type TaskContext } from "tq-sdk";

declare const double: Omit<TaskContext, "idempotencyKey">;
const handler: Handler<{ id: number }, string> = (_, ctx: Context) => ctx.taskId;
const middleware: Middleware = (call) => call();
await middleware(async () => handler({ id: 1 }, double), double);

const app = new App();
app.task("old", handler);
app.use(middleware);
app.task("new", (_, ctx) => ctx.step("charge", (): string => ctx.idempotencyKey));
app.use((call, ctx) => ctx.idempotencyKey && call());
