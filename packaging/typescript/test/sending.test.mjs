import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { once } from "node:events";
import { createServer } from "node:net";
import { test } from "node:test";

import * as tq from "tq-sdk";

import { resultOf, serve } from "./serving.mjs";

const app = new tq.App();
const unserved = app.external("unserved", { queue: "unserved" });
const cycle = {};
cycle.self = cycle;

for (const [what, input, options, error, text] of [
  [
    "a class instance",
    { users: [{ home: new WeakMap() }] },
    {},
    tq.BadRequest,
    "input.users[0].home is a WeakMap",
  ],
  ["a function", { "a b": () => 1 }, {}, tq.BadRequest, "input['a b'] is a function"],
  ["an invalid Date", { at: new Date(NaN) }, {}, tq.BadRequest, "input.at is Invalid Date"],
  ["a lone surrogate", { text: "\ud800" }, {}, tq.BadRequest, "input.text is not valid Unicode"],
  ["a cycle", cycle, {}, tq.BadRequest, "contains itself"],
  ["an array as the input", [1], {}, tq.BadRequest, "must be a plain object"],
  [
    "an oversized input",
    { data: new Uint8Array(11 << 20) },
    {},
    tq.PayloadTooLarge,
    "more than 10485760 bytes",
  ],
  ["an option in snake case", {}, { max_retries: 1 }, tq.BadRequest, "no option 'max_retries'"],
  ["a bad duration", {}, { delay: "soon" }, tq.BadRequest, "delay is 'soon'"],
  ["a value that only the broker checks", {}, { queue: "" }, tq.BadRequest, "queue"],
  ["a key without its field", {}, { unique: "{id}" }, tq.BadRequest, "needs id to be a string or an integer"],
  ["a key without braces", { id: 1 }, { fairBy: "id" }, tq.BadRequest, 'write "{id}"'],
]) {
  test(`${what} is refused with its cause`, async () => {
    await assert.rejects(
      unserved.send(input, options),
      (thrown) => thrown instanceof error && thrown.message.includes(text),
    );
  });
}

test("an unreachable broker rejects a send and a wait, naming the address", async () => {
  const server = createServer((socket) => socket.destroy()).listen(0, "127.0.0.1");
  await once(server, "listening");
  const address = `127.0.0.1:${server.address().port}`;
  const lost = new tq.App({ address, sendTimeout: "200ms" });
  for (const calling of [() => lost.external("t").send(), () => lost.handle(randomUUID()).result()]) {
    await assert.rejects(
      calling,
      (error) => error instanceof tq.BrokerUnavailable && error.message.includes(address),
    );
  }
  server.close();
});

test("an address that holds a key is refused without showing it", () => {
  assert.throws(
    () => new tq.App({ address: "tq://:secret@host" }),
    (error) => !error.message.includes("secret"),
  );
});

test("a wait ends at its timeout, at an abort, or when the App is closed", async () => {
  const handle = await unserved.send();
  await assert.rejects(handle.result({ timeout: "1ms" }), tq.TimeoutError);
  await assert.rejects(handle.stream({ timeout: "1ms" }).next(), tq.TimeoutError);
  await assert.rejects(handle.result({ signal: AbortSignal.abort() }), { name: "AbortError" });
  const stop = new AbortController();
  const [streaming, waiting] = [handle.stream({ signal: stop.signal }).next(), handle.result()];
  stop.abort();
  await assert.rejects(streaming, { name: "AbortError" });
  app.close();
  await assert.rejects(waiting, tq.BrokerUnavailable);
  assert.equal(await handle.status(), "pending");
});

test("an unknown id rejects with TaskNotFound", async () => {
  await assert.rejects(app.handle(randomUUID()).result(), tq.TaskNotFound);
});

test("a repeated id or unique key returns the existing task", async () => {
  for (const options of [
    { taskId: randomUUID() },
    { unique: "{id}" },
    { debounce: { period: "1h", key: "{id}" } },
  ]) {
    const input = { id: randomUUID() };
    assert.equal((await unserved.send(input, options)).id, (await unserved.send(input, options)).id);
  }
});

test("more sends than the broker takes at once all arrive, in order", async (t) => {
  const { echo } = serve(t, { echo: ({ n }) => n }, { concurrency: 1000 });
  const numbers = [...Array(10_500).keys()];
  const handles = await Promise.all(numbers.map((n) => echo.send({ n })));
  assert.deepEqual(await Promise.all(handles.map((handle) => handle.result())), numbers);
});

test("calls and groups that need several requests are split", async (t) => {
  const { size } = serve(t, { size: ({ data }) => data.length }, { concurrency: 100 });
  const handles = await size.sendMany(
    [3, 4, 5].map((mebibytes) => ({ data: new Uint8Array(mebibytes << 20) })),
  );
  assert.deepEqual(await Promise.all(handles.map((handle) => handle.result())), [3 << 20, 4 << 20, 5 << 20]);
  const handle = await tq.group(Array(1_500).fill(size.s({ data: "ab" }))).send();
  assert.deepEqual(await handle.result(), Array(1_500).fill(2));
  assert.deepEqual(await handle.progress(), { done: 1_500, total: 1_500, failed: 0, fraction: 1, text: "" });
});

test("a call that has its first argument cannot follow a task", async () => {
  const add = app.external("add", {}, { first: "n" });
  await assert.rejects(tq.chain(add.s({ n: 1 }), add.s({ n: 2 })).send(), /use si/);
});

test("a call that lacks its first argument must follow a task", async () => {
  const add = app.external("add", { queue: "unserved" }, { first: "n" });
  await assert.rejects(add.s().send(), /needs 'n'/);
  await assert.rejects(tq.group([add.s()]).send(), /needs 'n'/);
  const optional = app.external("add", { queue: "unserved" }, { first: "n", isFirstOptional: true });
  assert.equal(await (await optional.s().send()).status(), "pending");
});

test("metadata of any name reaches the handler", async (t) => {
  const { read } = serve(t, {
    read: (_, ctx) => Object.entries(ctx.metadata).filter(([, text]) => text === "x"),
  });
  assert.deepEqual(await resultOf(read, {}, { metadata: JSON.parse('{"__proto__": "x"}') }), [
    ["__proto__", "x"],
  ]);
});

test("a duration that ends before the task is due is refused, and a deadline is not", async () => {
  const inHours = (hours) => new Date(Date.now() + hours * 3_600_000);
  const task = app.external("expiring", { queue: "expiring", expires: "2h" });

  for (const options of [{ delay: "5h" }, { scheduleAt: inHours(5) }, { debounce: "5h" }]) {
    await assert.rejects(task.send({}, options), /expires before it is due/);
    await assert.rejects(task.s({}, options).send(), /expires before it is due/);
  }
  for (const options of [{ delay: "1h" }, { delay: "5h", expires: inHours(2) }])
    assert.equal(await (await task.send({}, options)).status(), "scheduled");
});

test("a send whose uniqueKey another type holds is refused", async () => {
  const options = { queue: "unserved", uniqueKey: randomUUID() };
  const { id } = await app.external("charge").send({}, options);

  assert.equal((await app.external("charge").send({}, options)).id, id);
  await assert.rejects(app.external("mail").send({}, options), /mail was not sent: the charge task/);
});

test("a unique task may send itself its own call or a signal, and no other work", async (t) => {
  const [own, queue] = [new tq.App({ logger: { info() {}, warn() {}, error() {} } }), randomUUID()];
  const sends = {
    same: (input) => crawl.send(input),
    signal: (input) => crawl.s({ ...input, page: 2 }).signal("more", null, { key: "k", start: true }),
    other: (input) => crawl.send({ ...input, page: 2 }),
    delayed: (input) => crawl.send(input, { delay: "1m" }),
    durable: (input, ctx) => ctx.send("next", crawl.s({ ...input, page: 2 })),
  };
  const crawl = own.task(queue, { queue, unique: "{site}" }, async (input, ctx) => {
    await sends[input.site](input, ctx);
  });
  own.work({ queues: [queue], signals: false });
  t.after(() => own.drain());

  for (const site of ["same", "signal"]) await (await crawl.send({ site })).result();
  for (const site of ["other", "delayed", "durable"])
    await assert.rejects((await crawl.send({ site })).result(), /fatal: .*running task holds its unique key/);
});

test("a sender that states no options gets those of the worker, and every listed delay is used", async (t) => {
  const [own, queue] = [new tq.App({ logger: { info() {}, warn() {}, error() {} } }), randomUUID()];
  let runs = 0;
  const retry = { delays: Array(5).fill("1ms") };
  const task = own.task(queue, { queue, retry, unique: "{user.id}", uniqueTtl: "1h" }, () => {
    throw new Error(`run ${++runs}`);
  });
  own.work({ queues: [queue], signals: false });
  t.after(() => own.drain());
  await assert.rejects((await task.send({ user: { id: 1 } })).result(), /failed 6 of 6/);

  const handle = await app.external(queue).send({ user: { id: 2 } });

  await assert.rejects(handle.result(), /failed 6 of 6/);
  assert.equal((await task.send({ user: { id: 2 } })).id, handle.id);
});

test("Temporal values are taken as durations and times", async (t) => {
  const short = Temporal.Duration.from({ milliseconds: 30 });
  const long = Temporal.Duration.from({ hours: 1, minutes: 30 });
  const { nap } = serve(t, {
    nap: async (_, ctx) => {
      await ctx.sleep("for", short);
      await ctx.sleep("until", Temporal.Now.instant().add(short));
      return "rested";
    },
  });
  const later = Temporal.Now.zonedDateTimeISO("Europe/Berlin").add(long);
  const statusOf = async (options) => (await unserved.send({}, options)).status();

  assert.equal(await resultOf(nap, {}, { timeout: long, expires: later }), "rested");
  for (const options of [{ scheduleAt: later }, { scheduleAt: later.toInstant() }, { delay: long }]) {
    assert.equal(await statusOf(options), "scheduled");
  }
  assert.equal(await statusOf({ debounce: long }), "scheduled");
  await assert.rejects(statusOf({ delay: "91m", expires: long }), /expires before it is due/);
  assert.equal(await statusOf({ delay: "89m", expires: long }), "scheduled");
  await assert.rejects(statusOf({ delay: Temporal.Duration.from({ months: 1 }) }), /'P1M'.*without months/);
  await assert.rejects(statusOf({ scheduleAt: later.toPlainDateTime() }), /Temporal.Instant/);
});
