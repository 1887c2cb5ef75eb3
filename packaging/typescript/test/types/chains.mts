// Compiled, and never run, by types.test.mjs.
import { Decimal } from "decimal.js";
import { App, chain, type Context, group, type Task, type Workflow } from "tq-sdk";

const app = new App();
const gives = <Result,>() => app.external<Record<string, never>, Result>("gives").s();
const takes = <Parameter,>() => app.external<{ value?: Parameter }, string, "value">("takes");
const needs = app.external<{ value: string; more: number }, number, "value">("needs");
const count = app.external<{ value: number | bigint }, number, "value">("count");
const text = app.external<{ value: string }, string, "value">("text");

// @ts-expect-error: a number for a string
void chain(gives<number>(), needs.s({ more: 1 })).send();
// @ts-expect-error: later in the chain
void chain(gives<number>(), count.s(), text.s()).send();
// @ts-expect-error: in an array
void chain([gives<string>(), count.s()]).send();
// @ts-expect-error: in a group
void chain(gives<number>(), group(count.s(), text.s())).send();
// @ts-expect-error: in a group from an array
void chain(gives<number>(), group([text.s()])).send();
// @ts-expect-error: in an inner chain
void chain(gives<number>(), chain(text.s(), text.s())).send();
// @ts-expect-error: a group's array for a number
void chain(group(gives<number>()), count.s()).send();
// @ts-expect-error: the items differ
void chain(gives<number[]>(), takes<string[]>().s()).send();
// @ts-expect-error: a field differs
void chain(gives<{ id: number }>(), takes<{ id: string }>().s()).send();
// @ts-expect-error: a field is missing
void chain(gives<{ id: number }>(), takes<{ id: number; sku: string }>().s()).send();
// @ts-expect-error: there is no result
void chain(gives<void>(), count.s()).send();

void chain(gives<number>(), text.si({ value: "" }), text.s()).send();
void chain(gives<unknown>(), count.s()).send();
void chain(gives<never>(), count.s()).send();
void chain(gives<number | null>(), count.s()).send();
void chain(gives<string>(), takes<"a" | "b">().s()).send();
void chain(gives<string>(), takes<Date>().s()).send();
void chain(gives<Decimal>(), text.s()).send();
void chain(gives<Set<number>>(), takes<[number, number]>().s()).send();
void chain(gives<{ id: number; extra: 1 }>(), takes<{ id: bigint; sku?: string }>().s()).send();
void chain(gives<Record<string, number>>(), takes<{ id: number }>().s()).send();
void chain(gives<{ id: number }>(), takes<Record<string, number>>().s()).send();
void chain(gives<number>(), group(count.s(), text.si({ value: "" })), takes<unknown[]>().s()).send();
void chain<number>(gives<number>(), count.s()).send();

const members = [count.s()];
members.push(needs.s({ more: 1 }), gives<number>());
void chain(members).send();
void chain(...members, count.s()).send();

export function twice<Value>(
  first: Workflow<Value>,
  task: Task<{ value: Value }, Value, "value">,
  value: Value,
): Workflow<Value> {
  return chain(first, task.s({ value }));
}

export async function steps<Value>(ctx: Context, work: () => Promise<Value>): Promise<Value> {
  type Json = string | Json[] | { [name: string]: Json };
  const price: string = await ctx.step("price", () => new Decimal(1));
  const order = await ctx.step("order", async () => ({ prices: [new Decimal(price)], at: new Date() }));
  // @ts-expect-error: it is saved as a string
  order.prices[0].plus(1);
  order.at.getTime();
  const json: Json = await ctx.step("json", (): Json => "");
  const named: number = await ctx.step<number>("named", () => JSON.parse(JSON.stringify(json)));
  (await ctx.step("bytes", () => Buffer.of(named))).readUInt8();
  return ctx.step("generic", work);
}
