/** @file Turns what an operator selected into bounded requests, and counts their tasks before a confirmation. */

import * as calls from '../app/calls.js';
import { Tally } from '../app/counting.js';
import { h } from '../app/dom.js';
import { count, pluralize } from '../app/format.js';
import { showDialog } from '../components/dialog.js';
import { toastError } from '../components/toast.js';

/** @typedef {import('../app/types.js').TaskFilter} TaskFilter */
/** @typedef {{task_ids?: string[], filter: TaskFilter}} Part what one series of requests selects */
/** @typedef {Map<string, string>} Ticked each task's status when it was ticked, by id */

const IDS_MAX = 1_000;

/**
 * One part for each status. A ticked task matches only while it has the status that was shown.
 * @param {Ticked|null} ticked null selects by the filter alone
 * @param {TaskFilter} filter
 * @param {readonly string[]} statuses
 * @returns {Part[]}
 */
export function partsByStatus(ticked, filter, statuses) {
  if (ticked === null)
    return statuses
      .filter((status) => status === (filter.status ?? status))
      .map((status) => ({ filter: { ...filter, status } }));
  return statuses
    .map((status) => ({ task_ids: idsWith(ticked, [status]), filter: { status } }))
    .filter((part) => part.task_ids.length > 0);
}

/**
 * Generated ids sort by time, so a retry reaches dependencies in the same step or an earlier one.
 * @param {Ticked} ticked
 * @param {readonly string[]} statuses
 */
export function idsWith(ticked, statuses) {
  return [...ticked.keys()].filter((id) => statuses.includes(ticked.get(id) ?? '')).sort();
}

/**
 * List all matches but some.
 * @param {TaskFilter} filter
 * @param {Set<string>} except
 * @param {AbortSignal} signal
 * @returns {Promise<Ticked>}
 */
export async function listExcept(filter, except, signal) {
  /** @type {Ticked} */
  const ticked = new Map();
  for (let cursor = /** @type {string|null} */ (''); cursor !== null;) {
    const page = await calls.tasks({ ...filter, limit: IDS_MAX, cursor }, signal);
    for (const task of page.tasks) if (!except.has(task.task_id)) ticked.set(task.task_id, task.status);
    cursor = page.next_cursor;
  }
  return ticked;
}

/**
 * Count behind a dialog that shows the progress. Returns null if it is dismissed or the count fails.
 * @param {(signal: AbortSignal) => Part[]|Promise<Part[]>} select
 * @param {object} [more] more fields of each request
 */
export async function countParts(select, more = {}) {
  const progress = h('p', { role: 'status' }, 'Nothing changes until you confirm.');
  const tally = new Tally(({ total }) => (progress.textContent = `${count(total)} so far.`));
  const over = new AbortController();
  const { signal } = over;
  void showDialog({ title: 'Counting tasks', test: 'counting', body: progress, until: signal }).then(() =>
    over.abort(),
  );
  try {
    for (const part of (await select(signal)).flatMap(inSteps))
      await tally.add((bound, cursor) =>
        calls.bulkCount({ ...part, filter: { ...part.filter, ...bound }, cursor, ...more }, signal),
      );
    return signal.aborted ? null : tally;
  } catch (error) {
    if (!signal.aborted) toastError(error);
    return null;
  } finally {
    over.abort();
  }
}

/** @param {Part} part @returns {Part[]} */
function inSteps({ task_ids: ids, filter }) {
  if (ids === undefined) return [{ filter }];
  return Array.from({ length: Math.ceil(ids.length / IDS_MAX) }, (_, at) => ({
    task_ids: ids.slice(at * IDS_MAX, (at + 1) * IDS_MAX),
    filter,
  }));
}

/**
 * What a confirmation adds to the count: the rest of the workflows, and the tasks that could not be compared.
 * @param {Tally} tally
 * @param {string} effect says what happens to `reach` tasks
 * @param {number} reach
 */
export function countNotes(tally, effect, reach) {
  const runs = `This reaches ${pluralize(tally.runs.size, 'workflow')}: ${effect.replace('{}', count(reach))}.`;
  return [
    reach > tally.total ? h('p', { 'data-test': 'reach' }, h('strong', null, runs)) : null,
    tally.unreadable > 0 ? h('p', null, unreadableNote(tally.unreadable)) : null,
  ];
}

/** @param {number} total */
export function unreadableNote(total) {
  return `${pluralize(total, 'task is', 'tasks are')} left out, because the broker cannot read the arguments.`;
}
