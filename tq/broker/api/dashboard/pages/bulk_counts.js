/** @file Turns what an operator selected into bounded requests, and counts their tasks before a confirmation. */

import * as calls from '../app/calls.js';
import { Tally } from '../app/counting.js';
import { h } from '../app/dom.js';
import { count, escapeName, pluralize } from '../app/format.js';
import { showDialog } from '../components/dialog.js';
import { toastError } from '../components/toast.js';

/** @typedef {import('../app/types.js').TaskFilter} TaskFilter */
/** @typedef {{task_ids?: string[], filter: TaskFilter}} Part what one series of requests selects */
/** @typedef {Map<string, string>} Ticked each task's status when it was ticked, by id */

const IDS_MAX = 1_000;
/** The broker reads at most this many tasks of one workflow to count them. */
const MEASURED_TASKS_MAX = 500;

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
 * Say how many tasks of the counted workflows end or run.
 * @param {Tally} tally
 * @param {'end'|'run'} verb
 * @param {boolean} [mayBeFewer]
 */
export function effectNote(tally, verb, mayBeFewer = false) {
  const isExact = !mayBeFewer && tally.sum((run) => Number(!run.is_exact)) === 0;
  const total = tally.sum((run) => (run.is_exact ? run.affected : run.affected || run.incomplete));
  return reachNote(tally, `${isExact ? '' : 'up to '}${pluralize(total, `task ${verb}s`, `tasks ${verb}`)}`);
}

/** @param {Tally} tally @param {string} effect */
export function reachNote({ runs }, effect) {
  if (runs.size === 0) return null;
  const text = `This reaches ${pluralize(runs.size, 'workflow')}: ${effect}.`;
  const isLarge = [...runs.values()].some((run) => run.tasks > MEASURED_TASKS_MAX);
  const more = ` In a workflow of over ${MEASURED_TASKS_MAX} tasks, this leaves out the children that they have called.`;
  return h('p', { 'data-test': 'reach' }, h('strong', null, text), isLarge ? more : null);
}

/** The warning about argument names that no task has, or nothing. @param {Tally} tally */
export function absentNote({ absent }) {
  if (!absent?.length) return '';
  return `No selected task has an argument named ${absent.map(escapeName).join(' or ')}. Check the name.`;
}

/** @param {number} total */
export function unreadableNote(total) {
  return `${pluralize(total, 'task is', 'tasks are')} left out, because the broker cannot read the arguments.`;
}
