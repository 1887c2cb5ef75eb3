/** Flow control: its options, and their keys for one input. See docs/guide/limits.md. */

import { checkInteger, checkOptions, isPlainObject } from "../arguments.js";
import { type Duration, durationMs, isDuration } from "../durations.js";
import { BadRequest } from "../errors.js";
import type { ConcurrencySpec, FlowSpec, RateSpec } from "../generated/messages.js";
import { show } from "../text.js";
import type { KeySource } from "./keys.js";

/** Each `key` is a template over the input, as in `"{tenant}"`. A `name` shares the limit between task types. */
interface Keyed {
  key?: string;
  name?: string;
}

/** At most `limit` tasks per key run at once. `ordered` also keeps the key while a task waits for its retry. */
export interface Concurrency extends Keyed {
  limit: number;
  ordered?: boolean;
}

/** Limits the starts per key to a rate such as `"10/s"`. `cost` may name an input, as in `"{tokens}"`. */
export interface Rate extends Keyed {
  rate: string;
  burst?: number;
  cost?: number | string;
}

/** Holds a key's tasks after `failures` errors in a row, and probes after each `cooldown`. */
export interface Breaker extends Keyed {
  failures: number;
  cooldown: Duration;
}

/** Collapses the sends for a key into one task with the latest input, due `period` after the last. */
export interface Debounce {
  period: Duration;
  key?: string;
  maxWait?: Duration;
}

/** In a send, `null` turns off a limit that the task declares. */
export interface FlowOptions {
  concurrency?: number | Concurrency | readonly (number | Concurrency)[] | null;
  rate?: string | Rate | readonly (string | Rate)[] | null;
  /** A template. The keys of one queue and priority take turns. */
  fairBy?: string | null;
  debounce?: Duration | Debounce | null;
  breaker?: Breaker | null;
}

const LIMIT_MAX = 1_000_000;
const RATE = /^(\d+)\s*\/\s*([\d.]*)\s*([a-z].*)$/i;

export function flowSpec(options: FlowOptions, keys: KeySource): FlowSpec | undefined {
  const { concurrency, rate, fairBy, debounce, breaker } = options;
  if ((concurrency ?? rate ?? fairBy ?? debounce ?? breaker) == null) return undefined;
  const places = [concurrency ?? []].flat().map((each) => concurrencySpec(each, keys));
  const [place, ...moreConcurrency] = places.sort(
    (one, other) => Number(other.isOrdered) - Number(one.isOrdered),
  );
  const [first, ...moreRates] = [rate ?? []].flat().map((each) => rateSpec(each, keys));
  const flow: FlowSpec = {
    concurrency: place?.limit,
    concurrencyKey: place?.key,
    concurrencyName: place?.name,
    isOrdered: place?.isOrdered,
    rateCount: first?.limit,
    ratePeriodMs: first?.periodMs,
    rateBurst: first?.burst,
    rateKey: first?.key,
    rateName: first?.name,
    rateCostPermille: first?.costPermille,
    fairKey: keys.key(fairBy),
    moreConcurrency,
    moreRates,
  };
  if (debounce != null) {
    const given = isDuration(debounce) ? { period: debounce } : debounce;
    checkOptions(given, ["period", "key", "maxWait"], "debounce");
    flow.debounceMs = durationMs(given.period, "debounce");
    flow.debounceKey = keys.key(given.key);
    flow.debounceMaxWaitMs = durationMs(given.maxWait ?? 0, "maxWait");
  }
  if (breaker) {
    checkOptions(breaker, ["failures", "cooldown", "key", "name"], "breaker");
    const { failures, cooldown, key, name } = breaker;
    flow.breaker = { failures, cooldownMs: durationMs(cooldown, "cooldown"), key: keys.key(key), name };
  }
  return flow;
}

function concurrencySpec(option: number | Concurrency, keys: KeySource): ConcurrencySpec {
  const given = (isPlainObject(option) ? option : { limit: option }) as Concurrency;
  checkOptions(given, ["limit", "key", "name", "ordered"], "concurrency");
  const limit = checkInteger(given.limit, "concurrency", 1, LIMIT_MAX);
  return { limit, key: keys.key(given.key), name: given.name, isOrdered: given.ordered ?? false };
}

function rateSpec(option: string | Rate, keys: KeySource): RateSpec {
  const given = (isPlainObject(option) ? option : { rate: option }) as Rate;
  checkOptions(given, ["rate", "key", "name", "burst", "cost"], "rate");
  const [, count, periods, unit] = RATE.exec(given.rate) ?? [];
  if (!unit) throw new BadRequest(`rate is ${show(given.rate)}; write it like "10/s", "100/m" or "5/10s"`);
  const cost = typeof given.cost === "string" ? keys.cost(given.cost) : (given.cost ?? 1);
  if (!(cost >= 0))
    throw new BadRequest(`the cost ${show(given.cost)} must give a number that is not negative`);
  return {
    limit: checkInteger(Number(count), "the count of a rate", 1, LIMIT_MAX),
    periodMs: durationMs((periods || "1") + unit, "the period of a rate"),
    burst: given.burst,
    key: keys.key(given.key),
    name: given.name,
    costPermille: Math.round(cost * 1000) || Math.ceil(cost),
  };
}
