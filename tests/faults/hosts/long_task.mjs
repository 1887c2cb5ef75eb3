// The same task as long_task.py, for the SDK that the argument names.
import { appendFileSync } from "node:fs";
import { setTimeout } from "node:timers/promises";

const { App } = await import(process.argv[2]);
const app = new App();
const queue = process.env.QUEUE;
app.task("long", { queue }, async () => {
  appendFileSync(process.env.STARTS, "started\n");
  await setTimeout(3 * 3600 * 1000);
});
await app.work({ queues: [queue] });
