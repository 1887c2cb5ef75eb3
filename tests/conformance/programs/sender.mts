// The scenarios of sender.py. The tests compile this beside the output of `tq-admin typescript`.
import { randomUUID } from "node:crypto";
import { existsSync } from "node:fs";
import { setTimeout } from "node:timers/promises";

import { App, chain, group, type Handle, type Rejected, Restarted, TaskFailed } from "tq-sdk";

import { declare } from "./tasks.mjs";

const { add, cart, checkout, fail, order, spell, total } = declare(new App());

function say(event: string, fields: object): void {
  console.log(JSON.stringify({ event, ...fields }));
}

async function failureOf(handle: Handle): Promise<string[]> {
  const failure: unknown = await handle.result().catch((error: unknown) => error);
  return failure instanceof TaskFailed ? [failure.status, failure.cause, /attempt (.)/.exec(failure.error)?.[1] ?? ""] : [];
}

const scenarios: Record<string, () => Promise<unknown>> = {
  async values() {
    const [lines, at] = [[{ sku: "a", count: 2 }, { sku: "b", count: 1 }], new Date("2026-01-02T03:04:05.006Z")];
    const receipt = await (await checkout.send({ lines, at, serial: 2n ** 60n, blob: Uint8Array.of(1, 2) })).result();
    return [receipt.at.valueOf() === at.valueOf(), String(receipt.serial), [...receipt.skus].sort(), [...receipt.blob]];
  },

  async workflows() {
    const flow = chain(add.s({ n: 1, more: 1 }), group(add.s({ more: 10 }), add.si({ n: 100, more: 1 })), total.s({}));
    const both = group([add.s({ n: 1, more: 1 }), fail.s({ is_fatal: true })], { returnExceptions: true });
    const [sum, failure] = await (await both.send()).result();
    const many = await add.sendMany([1, 2].map((n) => ({ n, more: 1 })));
    return [await (await flow.send()).result(), sum, failure?.status, await Promise.all(many.map((each) => each.result()))];
  },

  async failures() {
    const retried = await fail.send({ is_fatal: false });
    const seen = [await failureOf(await fail.send({ is_fatal: true })), await failureOf(retried)];
    await retried.retry();
    return [...seen, (await failureOf(retried))[0]];
  },

  async streams() {
    const items = [];
    for await (const item of (await spell.send({ word: "ok" })).stream()) items.push(item instanceof Restarted ? "restarted" : item);
    return items;
  },

  async cancel() {
    const handle = await order.send({ gate: "" });
    while (!(await handle.progress()).text || (await handle.status()) !== "blocked") await setTimeout(2);
    const { fraction, text } = await handle.progress();
    await handle.cancel();
    return [fraction, text, (await failureOf(handle))[0]];
  },

  async asking() {
    const [session, line] = [cart.s({ user: randomUUID() }), (sku: string, count = 1) => ({ sku, count })];
    const seen = [await session.ask("add", line("tea", 2), { key: "first", start: true }), await session.ask("add", line("tea", 9), { key: "first", start: true })];
    const handle = await session.signal("add", line("milk"), { start: true });
    const errorOf = (name: string, value?: object) => handle.ask<never>(name, value).catch((error: Rejected) => error);
    return [
      ...seen,
      await handle.ask("add", line("jam", 3)),
      (await errorOf("add", line("gone"))).reason,
      (await errorOf("add", { count: 1 })).reason.includes("does not fit"),
      (await errorOf("leave")).name,
      await handle.result(),
      (await errorOf("leave")).name,
      await session.ask("add", line("tea"), { key: "first", start: true }),
    ];
  },

  async faults() {
    const gate = process.env.GATE ?? "";
    const [handle, sums] = [await order.send({ gate }), [] as Handle<number>[]];
    const [stream, result] = [handle.stream(), handle.result()];
    let items = [(await stream.next()).value];
    say("started", { task_id: handle.id });
    while (!existsSync(gate)) {
      sums.push(await add.send({ n: sums.length, more: 1 }));
      await sums.at(-1)?.status();
    }
    await handle.signal("approved", "ops");
    for await (const item of stream) items = item instanceof Restarted ? [] : [...items, item];
    const results = await Promise.all(sums.map((each) => each.result()));
    return [await result, items, results.every((sum, n) => sum === n + 1)];
  },
};

say("observed", { value: await scenarios[process.argv[2] ?? ""]?.() });
