/** @file Parked tasks page: the tasks that wait for other code or for a retry, grouped by cause. */

import { nullIfUnsupported } from '../app/api.js';
import * as calls from '../app/calls.js';
import { h } from '../app/dom.js';
import { count, escapeName, escapeText, pluralize } from '../app/format.js';
import { isExhausted } from '../components/badge.js';
import { emptyState, notice } from '../components/notice.js';
import { validName } from '../components/query_validation.js';
import { dataTable } from '../components/table.js';
import { actOnTasks } from './bulk_tasks.js';
import { parkedFilterBar, shownFilter } from './filters.js';
import { taskLink, typeLink } from './links.js';

/** @typedef {import('../app/schemas.js').TaskList} TaskList */
/** @typedef {import('../app/schemas.js').TaskShown} Task */
/** @typedef {import('../app/types.js').View} View */
/** @typedef {{key: string, type: string, error: string, code: string, needsRetry: boolean, ids: string[]}} Cause */

const REFRESH_MS = 5_000;
const GROUPED_MAX = 1_000;
const EXAMPLES_MAX = 3;
/** The state reason of a parked task: the worker's text, then its release or code. */
const REASON = /^parked: (.*) \(((?:release|code) .*)\); next try: /;
/** What differs between tasks that have one cause. `tq-admin list --parked` leaves out the same. */
const VARYING = /\[encrypted:[^\]]*\]|[0-9a-f]{8}-[0-9a-f-]{27}|\d+/g;

/** @type {import('../app/types.js').Page<TaskList|null, null>} */
export const parked = {
  name: 'parked',
  heading: 'Parked tasks',
  parameters: { task_type: validName, queue: validName },
  filters: parkedFilterBar,
  title: () => 'Parked tasks',
  state: () => null,
  refreshMs: () => REFRESH_MS,
  load: ({ route: { query }, signal }) => {
    const filter = { task_type: query.get('task_type') ?? '', queue: query.get('queue') ?? '' };
    return calls.tasks({ ...filter, parked: true, limit: GROUPED_MAX }, signal).catch(nullIfUnsupported);
  },
  draw,
};

/** @param {Task[]} tasks @returns {Cause[]} the largest first */
function causesOf(tasks) {
  /** @type {Map<string, Cause>} */
  const causes = new Map();
  for (const task of tasks) {
    const { task_id: id, task_type: type, state_reason: reason } = task;
    const needsRetry = isExhausted(task);
    const [, error = reason, code = ''] = REASON.exec(reason) ?? [];
    const key = JSON.stringify([type, error.replace(VARYING, ''), code, needsRetry]);
    const cause = causes.get(key) ?? { key, type, error, code, needsRetry, ids: [] };
    causes.set(key, cause);
    cause.ids.push(id);
  }
  return [...causes.values()].sort((left, right) => right.ids.length - left.ids.length);
}

/** @param {View} view @param {TaskList|null} page */
function draw(view, page) {
  if (page === null)
    return [h('h1', null, 'Parked tasks'), notice('info', 'unsupported', 'This broker parks no tasks.')];
  const causes = causesOf(page.tasks);
  return [
    h(
      'header',
      { class: 'page-head', key: 'head' },
      h('h1', null, 'Parked tasks'),
      h(
        'p',
        { class: 'faint', 'data-test': 'match-count' },
        `${pluralize(page.total, 'task')}, ${pluralize(causes.length, 'cause')}`,
      ),
    ),
    parkedFilterBar(view),
    retryAdvice(view, page.tasks.filter(isExhausted).length),
    page.tasks.every(isExhausted)
      ? h('span', { key: 'no-advice' })
      : notice(
          'warn',
          'advice',
          "The workers' code cannot replay the tasks that wait for other code, or their object store fails. ",
          'They have not failed, and nothing is compensated. ',
          'If a deploy is the cause, roll back or fix it, and they go on by themselves.',
        ),
    page.tasks.length < page.total
      ? notice(
          'info',
          'partial',
          `Grouped the newest ${count(page.tasks.length)} of ${count(page.total)}. Filter by type or queue to see others.`,
        )
      : h('span', { key: 'whole' }),
    dataTable({
      name: 'causes',
      caption: 'Parked tasks by cause',
      id: (cause) => cause.key,
      rows: causes,
      rowClass: () => 'folds',
      empty: emptyState('No parked tasks', 'Durable tasks that a deploy cannot replay appear here.'),
      columns: [
        { title: 'Tasks', number: true, unit: 'in all', cell: (cause) => count(cause.ids.length) },
        {
          title: 'Cause',
          isHead: true,
          cell: (cause) => h('span', { class: 'cause' }, escapeText(cause.error)),
        },
        { title: 'Type', cell: (cause) => typeLink(cause.type) },
        { title: 'Waits for', cell: (cause) => (cause.needsRetry ? 'a retry' : 'other code') },
        { title: 'Parked by', cell: (cause) => escapeName(cause.code) },
        { title: 'Examples', cell: examples },
      ],
    }),
  ];
}

/** @param {View} view @param {number} listed the tasks on the page that wait for a retry */
function retryAdvice(view, listed) {
  if (listed === 0) return h('span', { key: 'no-retry-advice' });
  const onclick = async () => {
    const filter = { ...shownFilter(), status: 'blocked', parked: true };
    const targets = { ticked: null, filter, noun: 'parked task', isUpperBound: true };
    await actOnTasks('retry', targets, () => void view.reload());
  };
  return notice(
    'warn',
    'retry-advice',
    'The tasks that wait for a retry have failed, and nothing is compensated. ',
    'Roll back or fix the cause, and then retry them. ',
    view.may('submit_tasks')
      ? h('button', { type: 'button', class: 'small', 'data-test': 'retry-parked', onclick }, 'Retry them')
      : '',
  );
}

/** @param {Cause} cause */
function examples({ ids }) {
  return ids.slice(0, EXAMPLES_MAX).flatMap((id, position) => [position === 0 ? '' : ', ', taskLink(id)]);
}
