/** Durations, in the forms that `tq.model.parsing` takes, and times. */

import { types } from "node:util";

import { BadRequest } from "./errors.js";
import { show, warnOnce } from "./text.js";

/** A string such as `"250ms"`, `"5m"` or `"1h30m"`, a number of **seconds**, or a `Temporal.Duration`. */
export type Duration = string | number | TemporalDuration;
/** A `Date`, a `Temporal.Instant` or a `Temporal.ZonedDateTime`. */
export type Time = Date | { readonly epochMilliseconds: number };

/** Described by its shape, so that a program compiles without TypeScript's library for Temporal. */
interface TemporalDuration {
  readonly [Symbol.toStringTag]: "Temporal.Duration";
  toString(): string;
}

const DURATION_MS_MAX = 100 * 365 * 86_400_000;
const TEXT_CHARS_MAX = 64;
const SUSPECT_SECONDS = 1_000;
const TIMER_MS_MAX = 2 ** 31 - 1;
const UNITS: [number, string][] = [
  [1, "ms msec msecs millis millisecond milliseconds"],
  [1_000, "s sec secs second seconds"],
  [60_000, "m min mins minute minutes"],
  [3_600_000, "h hr hrs hour hours"],
  [86_400_000, "d day days"],
  [604_800_000, "w wk wks week weeks"],
];
const UNIT_MS = new Map(UNITS.flatMap(([ms, names]) => names.split(" ").map((name) => [name, ms] as const)));
const PIECE = /(\d*\.?\d+)\s*([a-z]+)(?:,\s+|\s*)(?:and\s+)?/gy;
const ISO_DURATION = /^p((?:[\d.]+[wd])*)(?:t((?:[\d.]+[hms])+))?$/;

/** Convert to whole milliseconds. A positive duration gives at least 1. */
export function durationMs(value: Duration, name: string): number {
  const given = isTemporalDuration(value) ? value.toString() : value;
  const ms = typeof given === "string" ? textMs(given) : typeof given === "number" ? given * 1000 : NaN;
  if (!(ms >= 0 && ms <= DURATION_MS_MAX)) {
    throw new BadRequest(
      `${name} is ${show(given)}; a duration is up to 100 years, as seconds, a string like "30s", "5m" or "1h30m", or a Temporal.Duration without months or years`,
    );
  }
  if (typeof value === "number" && value >= SUSPECT_SECONDS) {
    warnOnce(
      `${name} is a large number, which tq takes as seconds; give it a unit, as in "5000ms" or "5000s"`,
    );
  }
  return ms > 0 ? Math.max(1, Math.round(ms)) : 0;
}

/** Whether an option that takes a duration or an object has been given a duration. */
export function isDuration(value: unknown): value is Duration {
  return typeof value !== "object" || isTemporalDuration(value);
}

function isTemporalDuration(value: unknown): value is TemporalDuration {
  return (
    (value as Partial<TemporalDuration> | null | undefined)?.[Symbol.toStringTag] === "Temporal.Duration"
  );
}

/** Convert to milliseconds since 1970. A Temporal value without a zone names no moment, and is refused. */
export function epochMs(time: Time, name: string): number {
  const ms = types.isDate(time) ? time.getTime() : (time as Exclude<Time, Date> | null)?.epochMilliseconds;
  if (typeof ms === "number" && ms > 0) return ms;
  throw new BadRequest(
    `${name} is ${show(time)}; it must be a Date after 1970, or a Temporal.Instant or ZonedDateTime`,
  );
}

function textMs(given: string): number {
  const text = given.trim().toLowerCase().replace(ISO_DURATION, "$1$2");
  if (!text || text.length > TEXT_CHARS_MAX) return NaN;
  if (/^\d*\.?\d+$/.test(text)) return Number(text) * 1000;
  let [ms, length] = [0, 0];
  for (const [piece, count, unit = ""] of text.matchAll(PIECE)) {
    ms += Number(count) * (UNIT_MS.get(unit) ?? NaN);
    length += piece.length;
  }
  return length === text.length ? ms : NaN;
}

/** Like `setTimeout`, which would fire at once for a delay above 24 days. Returns a function that cancels it. */
export function startTimer(callback: () => void, ms: number): () => void {
  let timer: NodeJS.Timeout;
  const wait = (leftMs: number): void => {
    const isLast = leftMs <= TIMER_MS_MAX;
    timer = isLast ? setTimeout(callback, leftMs) : setTimeout(wait, TIMER_MS_MAX, leftMs - TIMER_MS_MAX);
  };
  wait(Math.max(0, ms)); // Node warns of a negative delay, as after a missed deadline
  return () => clearTimeout(timer);
}
