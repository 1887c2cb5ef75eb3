// A task of each kind that a stop can interrupt. Each creates NAME.began once it runs.
import { execFile } from "node:child_process";
import { existsSync, writeFileSync } from "node:fs";
import { setTimeout } from "node:timers/promises";
import { promisify } from "node:util";

import { App } from "../../../packaging/typescript/dist/index.mjs";

async function plain(ctx) {
  writeFileSync(`${ctx.taskType}.began`, "");
  while (!(ctx.draining && existsSync("end"))) await setTimeout(20, null, { signal: ctx.signal });
}

async function command({ taskType, signal }) {
  await promisify(execFile)("sh", ["-c", `touch ${taskType}.began; exec cat gate`], { signal });
}

const app = new App();
const queue = process.env.QUEUE;
for (const [name, run] of Object.entries({ plain, command })) {
  app.task(name, { queue }, (_, ctx) => run(ctx));
  app.task(`${name}_step`, { queue }, (_, ctx) => ctx.step("work", () => run(ctx)));
}
await app.work({ queues: [queue] });
