// The deploy check's plain cases, which Python runs too. test_deploy_vectors.py describes their format.
import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { readFileSync } from "node:fs";
import { describe, test } from "node:test";

import * as tq from "tq-sdk";

import { until } from "./serving.mjs";

const VECTORS = JSON.parse(
  readFileSync(new URL("../../../tests/conformance/vectors/deploys.json", import.meta.url)),
);
const EVENTS = [
  "replay_mismatch",
  "step_not_reached",
  "step_function_changed",
  "step_arguments_changed",
  "answer_ignored",
];

async function perform(calls, ctx, run) {
  for (const call of calls) {
    if (call.step) {
      await ctx
        .step(call.step, async () => {
          await perform(call.inside ?? [], ctx, run);
          if (call.fails) throw new Error("unavailable");
        })
        .catch(async (error) => {
          if (!call.handler) throw error;
          await perform(call.handler, ctx, run);
          throw new tq.RetryLater("again", { cause: error });
        });
    } else if (call.wait) {
      run.hasWaited = true;
      await ctx.waitForSignal(call.wait);
    } else if (call.receive) {
      run.message = await ctx.receive(call.receive, ["ask"]);
      await perform(call.then, ctx, run);
    } else if (call.answer) await run.message[call.answer]("no");
    else if (call.call) await ctx.call(call.call, run.child.s({ argument: call.argument }));
    else if (call.branches) await Promise.all(call.branches.map((each) => perform(each, ctx, run)));
    else if (call.patched) await perform((await ctx.patched(call.patched)) ? call.then : [], ctx, run);
    else if (call.continueAsNew) await ctx.continueAsNew({});
    else throw new { error: Error, fatal: tq.Fatal }[call.raise]("a bug");
  }
}

async function verdictOf(vector, replay) {
  const [queue, events] = [randomUUID(), []];
  const note = ({ event }) => events.push(event);

  /** Work until the task stops after the run that `begin` causes. Returns its handle and its status. */
  async function work(release, calls, begin) {
    const app = new tq.App({ replay, logger: { info() {}, warn: note, error: note } });
    const run = { child: app.task("child", { queue }, () => null), hasWaited: false };
    const task = app.task("run", { queue, maxRetries: 0 }, (_, ctx) => perform(calls, ctx, run));
    const handle = await begin(task);
    const working = app.work({ queues: [queue], release, signals: false });
    let status;
    await until(async () => {
      const { hasWaited } = run;
      status = await handle.status();
      return status === "blocked" ? hasWaited : !["pending", "in_progress"].includes(status);
    });
    await app.drain();
    await working;
    return [handle, status];
  }

  const [handle, first] = await work("v1", vector.saved, async (task) => {
    const handle = await task.send({});
    if (vector.saved[0]?.receive)
      await assert.rejects(handle.ask("ask", null, { timeout: 0 }), tq.TimeoutError);
    return handle;
  });
  const [, second] = await work(vector.code === "same" ? "v1" : "v2", vector.calls, async () => {
    await (first === "dead_letter" ? handle.retry() : handle.signal("go"));
    return handle;
  });
  if (second === "scheduled") return "park";
  return events.some((event) => EVENTS.includes(event)) ? "warn" : "continue";
}

describe("the verdict", { concurrency: true }, () => {
  for (const vector of VECTORS) {
    for (const replay of ["lenient", "strict"]) {
      const expected = (vector.node ?? vector)[replay];
      if (expected)
        test(`${vector.name}, ${replay}`, async () =>
          assert.equal(await verdictOf(vector, replay), expected));
    }
  }
});
