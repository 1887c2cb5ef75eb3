// The program of a Node scenario. It runs in the site's directory, and its argument is the SDK's entry point.

import { appendFileSync, readFileSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";

const DRAIN_S = 0.5;
const CHARGE_MS = 50;
const WAIT_MS_MAX = 300_000;
// The SDK's limits are timers of this process too, so the load of the machine does not change their order.
const RUN_ON_MS = 13_000;
const AFTERWARDS_MS = { nothing: 0, flush: 3_000, serve: 14_000 };

const { App } = await import(process.argv[2]);
const [scenario] = JSON.parse(readFileSync("scenarios.json", "utf8"));
const stopsWorker = ["SIGTERM", "drain"].includes(scenario.stop);

function record(event, value = true) {
  appendFileSync(`${scenario.name}/journal`, `${JSON.stringify([event, value])}\n`);
}

async function waitForAbort(signal) {
  await sleep(WAIT_MS_MAX, undefined, { signal }).catch(() => record("aborted"));
}

const handlers = {
  returns: async () => {},
  throws: async () => {
    throw new Error("the service is down");
  },
  "leaves a rejection": async () => {
    void Promise.reject(new Error("analytics is down"));
    await sleep(CHARGE_MS);
  },
  "obeys its signal": async (signal) => {
    await waitForAbort(signal);
    signal.throwIfAborted();
  },
  "runs on": async (signal) => {
    await waitForAbort(signal);
    if (stopsWorker) await working;
    await sleep(RUN_ON_MS);
  },
};

if (scenario.handler === "leaves a rejection") process.on("unhandledRejection", () => record("rejection"));

const app = new App();
let runningCalls = 0;

app.task("first", {}, async (_input, context) => {
  record("call");
  runningCalls += 1;
  try {
    await handlers[scenario.handler](context.signal);
  } finally {
    runningCalls -= 1;
    record("call ended");
  }
});

app.task("following", {}, async () => {
  const isBeside = runningCalls > 0 && scenario.handler === "runs on";
  record("next task", isBeside ? "beside" : "alone");
});

record("loaded");
const working = app.work({
  workerId: scenario.name,
  concurrency: scenario.concurrency,
  gracefulShutdownTimeout: DRAIN_S,
});
await working;
await sleep(AFTERWARDS_MS[scenario.afterwards]);
record("program finished");
