/** @file Chooses the rows of a timeline. A long one keeps its notable events and folds those between them. */

/** @typedef {import('../app/schemas.js').TimelineEventShown} TimelineEvent */

/**
 * @typedef {object} Entry An event with its times parsed. `toMs` is the present while it lasts.
 * @property {TimelineEvent} event
 * @property {string} key
 * @property {number} fromMs
 * @property {number} toMs
 */

/** Up to this many events, nothing is folded. */
const ROWS_MAX = 30;
const FIRST_ROWS = 4;
const LAST_ROWS = 8;
/** The rows kept of each notable sort: failures, ends and retries, open waits, and long spans. */
const NOTABLE_ROWS = 3;
const FOLDED_MIN = 3;
/** The events that one click reveals. */
export const UNFOLD_ROWS = 50;

const FAILURES = new Set(['error', 'timeout', 'crash', 'lease_lost', 'fatal', 'failed', 'timed_out']);
const TURNS = new Set(['ended', 'retried', 'restarted']);

/** @param {TimelineEvent} event */
export const hasFailed = (event) => FAILURES.has(event.outcome ?? '');

/** @param {TimelineEvent[]} events @param {number} nowMs @returns {Entry[]} */
export function entriesOf(events, nowMs) {
  /** @type {Map<string, number>} */
  const seen = new Map();
  return events.map((event) => {
    const id = `${event.kind}:${event.started_at}:${event.name ?? event.fencing_token}`;
    seen.set(id, (seen.get(id) ?? 0) + 1);
    const fromMs = Date.parse(event.started_at ?? event.ended_at ?? '') || nowMs;
    const toMs = Math.max(fromMs, event.ended_at === null ? nowMs : Date.parse(event.ended_at));
    return { event, key: `${id}:${seen.get(id)}`, fromMs, toMs };
  });
}

/**
 * Group the entries into rows, each of one entry or of several that are folded.
 * @param {Entry[]} entries
 * @param {Set<string>} unfolded the keys that the user has revealed
 * @returns {Entry[][]}
 */
export function rowsOf(entries, unfolded) {
  if (entries.length <= ROWS_MAX) return entries.map((entry) => [entry]);
  const latest = (/** @type {(event: TimelineEvent) => boolean} */ test) =>
    entries.filter((entry) => test(entry.event)).slice(-NOTABLE_ROWS);
  const kept = new Set([
    ...entries.slice(0, FIRST_ROWS),
    ...entries.slice(-LAST_ROWS),
    ...latest((event) => event.kind === 'run' && hasFailed(event)),
    ...latest((event) => event.kind !== 'run' && hasFailed(event)),
    ...latest((event) => TURNS.has(event.kind)),
    ...latest((event) => event.ended_at === null),
    ...longest(entries),
  ]);
  /** @type {Entry[][]} */
  const rows = [];
  /** @type {Entry[]|null} */
  let fold = null;
  for (const entry of entries) {
    if (kept.has(entry) || unfolded.has(entry.key)) {
      rows.push([entry]);
      fold = null;
    } else if (fold === null) rows.push((fold = [entry]));
    else fold.push(entry);
  }
  return rows.flatMap((row) => (row.length < FOLDED_MIN ? row.map((entry) => [entry]) : [row]));
}

/** The spans that take at least a tenth of the whole. @param {Entry[]} entries */
function longest(entries) {
  const length = (/** @type {Entry} */ entry) => entry.toMs - entry.fromMs;
  const wholeMs = Math.max(...entries.map((entry) => entry.toMs)) - (entries[0]?.fromMs ?? 0);
  const long = entries.filter((entry) => length(entry) * 10 > wholeMs);
  return long.sort((a, b) => length(b) - length(a)).slice(0, NOTABLE_ROWS);
}

/**
 * The events of a task whose backend has no timelines.
 * @param {import('../app/schemas.js').TaskShown} task
 * @returns {TimelineEvent[]}
 */
export function eventsOfAttempts(task) {
  const unset = { name: null, attempt: null, fencing_token: null, worker_id: null, due_at: null };
  /** @type {(kind: string, at: string|null, outcome: string|null) => TimelineEvent} */
  const moment = (kind, at, outcome) => ({
    ...unset,
    kind,
    started_at: at,
    ended_at: at,
    outcome,
    child_id: null,
    error: null,
    signal: null,
  });
  return [
    moment('submitted', task.created_at, null),
    ...task.attempts.map(({ number, started_at, ended_at, outcome, fencing_token, worker_id }) => ({
      ...moment('run', started_at, outcome ?? 'running'),
      ended_at,
      attempt: number,
      fencing_token,
      worker_id,
    })),
    ...(task.ended_at === null ? [] : [moment('ended', task.ended_at, task.status)]),
  ];
}
