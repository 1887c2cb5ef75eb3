import assert from "node:assert/strict";
import { test } from "node:test";
import { setTimeout } from "node:timers/promises";

import { Cause } from "../dist/generated/constants.js";
import { AdaptiveSlots, REVIEW_MS, SLOTS_MAX } from "../dist/working/slots.js";
import { gate, resultOf, serve, until } from "./serving.mjs";

/** A backlog of tasks of 20 ms, on a virtual clock. Above `pool` they queue, and above `connections` they fail. */
function runRounds(rounds, { pool = Infinity, connections = Infinity, hasRoom = true, maxRetries = 3 } = {}) {
  let nowMs = 0;
  const resources = { nowMs: () => nowMs, hasRoomToGrow: () => hasRoom, isMemoryShort: () => false };
  const slots = new AdaptiveSlots(resources, () => undefined);
  const settlements = [];
  for (let round = 0; round < rounds; round++) {
    const tasks = Array.from({ length: slots.capacity }, () => ({
      taskType: "t",
      attempt: 1,
      failures: 0,
      maxRetries,
    }));
    for (const task of tasks) slots.begin(task);
    nowMs += 20 * Math.max(1, tasks.length / pool);
    for (const [index, task] of tasks.entries())
      settlements.push(
        slots.end(task, { cause: index < connections ? Cause.DONE : Cause.ERROR, error: "refused" }),
      );
  }
  return { slots, failures: settlements.filter(({ cause }) => cause !== Cause.DONE) };
}

test("slots double while tasks stay as fast, and CPU and memory allow", () => {
  assert.equal(runRounds(8).slots.capacity, SLOTS_MAX);
  assert.equal(runRounds(8, { pool: 16 }).slots.capacity, 16);
  assert.equal(runRounds(8, { hasRoom: false }).slots.capacity, 4);
});

test("growth into a connection limit is taken back, and uses no retry", () => {
  const { slots, failures } = runRounds(20, { connections: 10 });
  assert.equal(slots.capacity, 8);
  assert.equal(failures.length, 6);
  assert.ok(failures.every(({ cause, awaitsRetry }) => cause === Cause.RELEASED && awaitsRetry));
  const unforgiven = runRounds(20, { connections: 10, maxRetries: 0 }).failures;
  assert.ok(unforgiven.every(({ cause }) => cause === Cause.ERROR));
});

test("long tasks keep to four slots, and other types pass them", async (t) => {
  const mayEnd = gate();
  let running = 0;
  const { load, chat } = serve(t, { load: async () => (running++, await mayEnd), chat: () => "hello" });
  await Promise.all(Array.from({ length: 12 }, () => load.send()));
  await until(() => running === 4);

  assert.equal(await resultOf(chat), "hello");
  await setTimeout(REVIEW_MS / 10);
  assert.equal(running, 4);
  mayEnd.open();
});
