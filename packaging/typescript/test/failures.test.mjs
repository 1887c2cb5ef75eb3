// A handled failure in a replay. tests/interop/test_node_errors.py has the errors of real clients.
import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { test } from "node:test";
import { inspect } from "node:util";
import { runInNewContext } from "node:vm";

import * as tq from "tq-sdk";

import { gate, reaches, serve, serveLeniently } from "./serving.mjs";

class Declined extends TypeError {
  get isFinal() {
    return true;
  }
}

/** Return the error as a replay gets it. */
async function replayed(t, error) {
  let seen;
  const { run } = serve(t, {
    async run(_, ctx) {
      await ctx.step("charge", () => Promise.reject(error)).catch((each) => (seen = [each]));
      await ctx.waitForSignal("go");
    },
  });
  await wake(await run.send({}, { maxRetries: 0 }));
  return seen[0];
}

async function wake(handle) {
  await reaches(handle, "blocked");
  await handle.signal("go");
  return handle.result();
}

test("only the values that cannot be saved are left out", async (t) => {
  const response = {
    status: 404,
    headers: { toJSON: () => ({ "retry-after": "3", "set-cookie": ["s3cret"] }) },
    data: {
      code: "gone",
      page: "x".repeat(100_000),
      at: new Date(5),
      items: [1, () => {}, 3n],
      cut: "\ud83d",
    },
    socket: new WeakMap(),
    sent: new Map(Object.entries({ authorization: "s3cret", accept: "json" })),
    get broken() {
      throw new Error("unreadable");
    },
  };
  response.self = response;
  const error = await replayed(t, Object.assign(new Error("no"), { response }));
  assert.deepEqual(error.response, {
    status: 404,
    headers: { "retry-after": "3" },
    data: { code: "gone", at: new Date(5), items: [1, undefined, 3n], cut: "\ufffd" },
    sent: new Map([["accept", "json"]]),
  });
});

test("errors inside a thrown object or an AggregateError stay errors", async (t) => {
  const inner = Object.assign(new RangeError("far", { cause: new Error("why") }), { token: "s3cret" });
  const { step, error, status } = await replayed(t, { step: "pay", error: inner, status: 402 });
  assert.deepEqual([step, status, error.message, error.cause.message], ["pay", 402, "far", "why"]);
  assert.ok(error instanceof RangeError);
  assert.doesNotMatch(inspect(error, { showHidden: true }), /s3cret/);
  const all = await replayed(t, new AggregateError([inner, new Declined("no")]));
  assert.ok(all instanceof AggregateError && all.errors[1] instanceof TypeError);
});

test("an error of another realm, and a thrown instance of another class, keep their data", async (t) => {
  const foreign = await replayed(t, runInNewContext("Object.assign(new TypeError('gone'), { code: 7 })"));
  assert.deepEqual([foreign instanceof TypeError, foreign.message, foreign.code], [true, "gone", 7]);
  class Problem {
    status = 409;
  }
  assert.equal((await replayed(t, new Problem())).status, 409);
});

test("an error of any size or shape is saved within the limit of a step", async (t) => {
  let shared = { leaf: 1 };
  for (let level = 0; level < 30; level++) shared = { left: shared, right: shared };
  const large = Object.fromEntries([...Array(40).keys()].map((n) => [`part${n}`, "x".repeat(60_000)]));
  const error = Object.assign(new Error("no"), large, { shared, status: 500 });
  error.cause = error;
  assert.equal((await replayed(t, error)).status, 500);
});

const declined = () => Object.assign(new Declined("no"), { reply: { code: 402, socket: new WeakMap() } });
const TESTS = {
  "its class": (error) => error instanceof Declined,
  "its constructor": (error) => error.constructor.name === "Declined",
  "a getter": (error) => error.isFinal,
  "a value": (error) => error.reply.socket,
};
const DETOURS = {
  "throws it": (error) => Promise.reject(error),
  "makes it a cause": (cause) => Promise.reject(new tq.RetryLater("later", { cause })),
  returns: () => "gave up",
  "starts another step": (_, step) => step("cancel"),
};

/** The charge succeeds if it is called again. */
function checkout(effects, isExpected, detour, wrap = (_, work) => work()) {
  return (_, ctx) =>
    wrap(ctx, async () => {
      const step = (name) => ctx.step(name, () => void effects.push(name));
      try {
        await ctx.step("charge", () => effects.push("charge") > 1 || Promise.reject(declined()));
      } catch (error) {
        if (!isExpected(error)) return detour(error, step);
        await step("invoice");
      }
      await ctx.waitForSignal("go");
    });
}

const NAMES_THE_LOSS = {
  name: "TaskFailed",
  error: /step '.*charge' lacks its class Declined, reply.socket/,
};

for (const [what, isExpected] of Object.entries(TESTS)) {
  for (const [how, detour] of Object.entries(DETOURS)) {
    test(`a lenient replay that misses ${what} and ${how} fails without calling a step`, async (t) => {
      const effects = [];
      const { run } = serveLeniently(t, { run: checkout(effects, isExpected, detour) });
      await assert.rejects(wake(await run.send()), NAMES_THE_LOSS);
      assert.deepEqual(effects, ["charge", "invoice"]);
    });
  }
}

for (const [how, detour] of Object.entries(DETOURS)) {
  test(`so does one that ${how} inside another step`, async (t) => {
    const effects = [];
    const wrap = (ctx, work) => ctx.step("outer", work);
    const { run } = serveLeniently(t, { run: checkout(effects, TESTS["its class"], detour, wrap) });
    await assert.rejects(wake(await run.send()), NAMES_THE_LOSS);
    assert.deepEqual(effects, ["charge", "invoice"]);
  });
}

test("under strict, the reason for parking names the loss", async (t) => {
  const [queue, effects, parked] = [randomUUID(), [], gate()];
  const warn = ({ event }, message) => event === "task_parked" && parked.open(message);
  const app = new tq.App({ replay: "strict", logger: { info() {}, warn, error() {} } });
  const run = app.task("run", { queue }, checkout(effects, TESTS["its class"], DETOURS["throws it"]));
  app.work({ queues: [queue], signals: false });
  t.after(() => app.drain());
  const handle = await run.send();
  await reaches(handle, "blocked");
  await handle.signal("go");
  assert.match(
    await parked,
    /^the task is parked: the saved error of step 'charge' lacks its class Declined/,
  );
  assert.deepEqual(effects, ["charge", "invoice"]);
});

test("an incomplete failure is withdrawn once the replay has reached the steps after it", async (t) => {
  let calls = 0;
  const { run } = serve(t, {
    run: (_, ctx) =>
      ctx
        .step("charge", () => (++calls > 1 ? "charged" : Promise.reject(declined())))
        .catch((error) => ctx.waitForSignal("go").then(() => Promise.reject(error))),
  });
  assert.equal(await wake(await run.send()), "charged");
});

/** The deadline passes during the given wait, so the next replay gives up in the first turn. */
function polling(lastTurn, fail, giveUp, look = () => {}) {
  let isLate = false;
  return async (_, ctx) => {
    for (let turn = 1; ; turn++) {
      try {
        return await ctx.step("poll", () => Promise.reject(fail()));
      } catch (error) {
        look(error);
        if (isLate) return giveUp(error);
        isLate = turn === lastTurn;
        await ctx.waitForSignal("go");
      }
    }
  };
}

async function poll(task, turns) {
  const handle = await task.send();
  for (let turn = 1; turn < turns; turn++) {
    await reaches(handle, "blocked");
    await handle.signal("go");
  }
  return wake(handle);
}

for (const [what, fail] of Object.entries({ complete: () => new Error("no"), incomplete: declined })) {
  test(`a lenient polling loop that throws its ${what} error at its deadline ends as a dead letter`, async (t) => {
    const { run } = serveLeniently(t, { run: polling(2, fail, DETOURS["throws it"]) });
    await assert.rejects(poll(run, 2), { status: "dead_letter", error: /^\w+: no\n/ });
  });
}

test("a lenient polling loop that returns at its deadline completes, although its error is incomplete", async (t) => {
  const { early, logging } = serveLeniently(t, {
    early: polling(1, declined, DETOURS.returns),
    logging: polling(2, declined, DETOURS.returns, (error) => error instanceof Error),
  });
  assert.deepEqual([await poll(early, 1), await poll(logging, 2)], ["gave up", "gave up"]);
});
