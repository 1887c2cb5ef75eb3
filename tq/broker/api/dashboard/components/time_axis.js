/**
 * @file Maps times to positions on an axis. It is linear unless that would hide a span; then each interval
 * between two edges of spans gets a width that grows with the logarithm of its length.
 */

/** A span that takes less of a linear axis than this is too short to see. */
const SHARE_MIN = 0.004;
/** Gives 5 ms about a thirtieth of the width of three days. */
const LOG_POWER = 1.5;
/** The least distance between two ticks, in percent. */
const TICK_GAP = 22;

/**
 * @typedef {object} Span
 * @property {number} fromMs
 * @property {number} toMs
 * @property {boolean} isWork it must stay visible, unlike a short wait
 */

/**
 * @typedef {object} Axis
 * @property {(ms: number) => number} at the position of a time, in percent
 * @property {boolean} isLinear
 * @property {number[]} ticks times to label, from the first to the last
 */

/** @param {Span[]} spans at least one @returns {Axis} */
export function timeAxis(spans) {
  const edges = [...new Set(spans.flatMap((span) => [span.fromMs, span.toMs]))].sort((a, b) => a - b);
  const first = edges[0] ?? 0;
  const last = edges.at(-1) ?? 0;
  const shortest = (last - first) * SHARE_MIN;
  const isLinear = !spans.some((span) => span.isWork && Math.max(1, span.toMs - span.fromMs) < shortest);
  let total = 0;
  const offsets = edges.map((ms, index) => {
    const length = ms - (edges[index - 1] ?? ms);
    total += isLinear ? length : Math.log2(1 + length) ** LOG_POWER;
    return total;
  });
  /** @param {number} ms */
  const at = (ms) => {
    const next = edges.findIndex((edge) => edge > ms);
    if (next <= 0) return next === 0 || total === 0 ? 0 : 100;
    const [fromMs = 0, toMs = 0] = edges.slice(next - 1);
    const [from = 0, to = 0] = offsets.slice(next - 1);
    return ((from + ((to - from) * (ms - fromMs)) / (toMs - fromMs)) / total) * 100;
  };
  const ticks = [first];
  for (const ms of isLinear ? [1, 2, 3].map((part) => first + ((last - first) * part) / 4) : edges) {
    if (at(ms) - at(ticks.at(-1) ?? first) >= TICK_GAP && at(ms) <= 100 - TICK_GAP) ticks.push(ms);
  }
  return { at, isLinear, ticks: last > first ? [...ticks, last] : ticks };
}
