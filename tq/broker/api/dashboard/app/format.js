/** @file Formats numbers, durations, sizes and untrusted text for display. */

const whole = new Intl.NumberFormat('en-US', { maximumFractionDigits: 0 });
const SCALES = /** @type {[number, string][]} */ ([
  [1e9, 'G'],
  [1e6, 'M'],
  [1e4, 'k'],
]);
const UNITS = /** @type {[number, string][]} */ ([
  [86_400_000, 'd'],
  [3_600_000, 'h'],
  [60_000, 'm'],
  [1000, 's'],
]);

/** `1,204`. @param {number} value */
export function count(value) {
  return whole.format(value);
}

/** Compact form: `1,204`, `12.3k`, `4.1M`. @param {number} value */
export function compactCount(value) {
  for (const [scale, letter] of SCALES) {
    if (Math.abs(value) >= scale) return `${short(value / (letter === 'k' ? 1000 : scale))}${letter}`;
  }
  return whole.format(value);
}

/** @param {number} value */
function short(value) {
  return value >= 100 ? whole.format(value) : value.toFixed(1).replace(/\.0$/, '');
}

/**
 * A count with its noun: `1 task`, `2 tasks`.
 * @param {number} value
 * @param {string} one
 * @param {string} [many]
 */
export function pluralize(value, one, many = `${one}s`) {
  return `${count(value)} ${value === 1 ? one : many}`;
}

/** A duration: `3 ms`, `1.2 s`, `4m 10s`, `3h 5m`, `2d 4h`. @param {number|null|undefined} ms */
export function duration(ms) {
  if (ms === null || ms === undefined || !Number.isFinite(ms)) return '–';
  if (ms < 1000) return `${Math.round(ms)} ms`;
  if (ms < 60_000) return `${short(Math.floor(ms / 100) / 10)} s`;
  const [first, second] = split(ms);
  return second === '' ? first : `${first} ${second}`;
}

/** An estimate, rounded by at most 2.5 %: `< 1 ms`, `≈ 40 ms`, `≈ 1.25 s`, `≈ 3.5 min`. @param {number} ms */
export function approximate(ms) {
  if (ms < 1) return '< 1 ms';
  const [size, unit] = UNITS.find(([each]) => ms >= each) ?? [1, 'ms'];
  const value = ms / size;
  const digits = String(value).startsWith('1') ? 3 : 2;
  return `≈ ${Number(value.toPrecision(digits))} ${unit === 'm' ? 'min' : unit}`;
}

/** The two largest units. @param {number} ms @returns {[string, string]} */
function split(ms) {
  const at = UNITS.findIndex(([size]) => ms >= size);
  const [size, letter] = /** @type {[number, string]} */ (UNITS[at]);
  const next = UNITS[at + 1];
  const rest = next === undefined ? 0 : Math.floor((ms % size) / next[0]);
  return [`${Math.floor(ms / size)}${letter}`, rest > 0 && next !== undefined ? `${rest}${next[1]}` : ''];
}

/** `512 B`, `1.4 MB`. @param {number} value */
export function bytes(value) {
  const units = ['B', 'KB', 'MB', 'GB', 'TB'];
  let at = 0;
  while (value >= 1024 && at < units.length - 1) {
    value /= 1024;
    at += 1;
  }
  return `${at === 0 ? value : short(value)} ${units[at]}`;
}

/** `42/s` from ten per second upwards, otherwise `12/min`. @param {number|null|undefined} perMinute */
export function rate(perMinute) {
  if (perMinute === null || perMinute === undefined) return '–';
  return perMinute >= 600 ? `${compactCount(perMinute / 60)}/s` : `${short(perMinute)}/min`;
}

/** The first line of a text, cut to `length` characters. @param {string|null} text @param {number} length */
export function firstLine(text, length) {
  const line = (text ?? '').trim().split('\n', 1)[0] ?? '';
  return truncate(line, length);
}

/** Labels that differ from the API status; the same as in tq-admin. @type {Record<string, string>} */
const STATUS_LABELS = { failed: 'retrying', dead_letter: 'dead-lettered' };

/**
 * The dead letters that an operator has to look at: not those that only passed on a failure.
 * @param {import('./schemas.js').StatsShown} stats
 */
export function rootCauses(stats) {
  return stats.dead_letter_count - (stats.propagated_count ?? 0);
}

/** Truncate with an ellipsis. @param {string} text @param {number} length */
export function truncate(text, length) {
  return text.length > length ? `${text.slice(0, length - 1)}…` : text;
}

/** The label of a status or outcome. @param {string} word */
export function statusLabel(word) {
  return STATUS_LABELS[word] ?? word.replaceAll('_', ' ');
}

/** Control, bidi and zero-width characters, and unusual, leading, trailing or repeated spaces. */
const INVISIBLE = /[\p{C}\p{Zl}\p{Zp}\p{Default_Ignorable_Code_Point}]|(?! )\p{Zs}|^ | $|(?<= ) |\\(?=u\{)/gu;

/** As above for free text, where newlines, tabs and spaces are allowed. */
const INVISIBLE_IN_TEXT = /(?![\n\t]|\r\n)[\p{C}\p{Zl}\p{Zp}\p{Default_Ignorable_Code_Point}]/gu;
const ESCAPE = /\\u\{([0-9a-f]{1,6})\}/gi;
const CODE_POINT_MAX = 0x10ffff;

/**
 * Escape invisible characters, so that different names never look alike: `a\u{200b}`.
 * @param {string} name
 */
export function escapeName(name) {
  return name.replace(INVISIBLE, escaped);
}

/** The inverse of `escapeName`. @param {string} shown */
export function unescapeName(shown) {
  return shown.replace(ESCAPE, (all, digits) => {
    const code = parseInt(digits, 16);
    return code > CODE_POINT_MAX ? all : String.fromCodePoint(code);
  });
}

/** Escape characters that could hide or reorder the surrounding text. @param {string} text */
export function escapeText(text) {
  return text.replace(INVISIBLE_IN_TEXT, escaped);
}

/** @param {string} one */
function escaped(one) {
  return `\\u{${one.codePointAt(0)?.toString(16)}}`;
}
