// Prints whether a handler continues the trace of its sender.
import { trace } from "@opentelemetry/api";
import { NodeTracerProvider } from "@opentelemetry/sdk-trace-node";
import { App } from "tq-sdk";

new NodeTracerProvider().register();
const app = new App();
const traceId = app.task("traceId", () => trace.getActiveSpan()?.spanContext().traceId ?? null);
app.work();
trace.getTracer("test").startActiveSpan("request", async (span) => {
  const seen = await (await traceId.send()).result();
  console.log(seen === span.spanContext().traceId);
  await app.drain();
});
