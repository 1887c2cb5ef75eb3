// The same task as work.py, for the SDK that the argument names.
import { appendFileSync } from "node:fs";

const { App } = await import(process.argv[2]);
const app = new App();
const queue = process.env.QUEUE;
app.task("tick", { queue }, () => appendFileSync(process.env.STARTS, `${Date.now() / 1000}\n`));
await app.work({ queues: [queue] });
