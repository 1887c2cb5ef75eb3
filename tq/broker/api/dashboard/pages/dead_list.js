/** @file The tasks of one group of dead letters, each with the errors of all its attempts. */

import { h, memoized } from '../app/dom.js';
import { count, firstLine, pluralize, escapeName } from '../app/format.js';
import { outcomeBadge } from '../components/badge.js';
import { icon } from '../components/icon.js';
import { dataTable } from '../components/table.js';
import { ago } from '../components/time.js';
import { actionButtons, groupActions } from './dead_actions.js';
import { runLink, taskLink } from './links.js';
import { argumentSummary } from './task_table.js';

/** @typedef {import('../app/schemas.js').TaskShown} Task */
/** @typedef {import('../app/types.js').View} View */

const LINE_CHARS_MAX = 140;

/**
 * @param {View} view
 * @param {string} fingerprint
 * @param {import('../app/schemas.js').DeadLetterGroupShown|undefined} group undefined if the group no longer exists
 * @param {import('../app/schemas.js').TaskList} list
 * @param {{trail: string[]}} state
 */
export function deadList(view, fingerprint, group, list, state) {
  const chosen = group?.messages?.find((message) => message.fingerprint === fingerprint) ?? group;
  return h(
    'section',
    { class: 'detail', key: `group-${fingerprint}`, 'aria-labelledby': 'group-title', 'data-test': 'group' },
    h(
      'header',
      null,
      h('h2', { id: 'group-title' }, escapeName(group?.task_type ?? 'Group')),
      h('span', { class: 'faint' }, pluralize(chosen?.count ?? list.tasks.length, 'task')),
      h('span', { class: 'space' }),
      group && chosen ? groupActions(view, group, chosen) : null,
      h(
        'button',
        {
          type: 'button',
          class: 'plain',
          'aria-label': 'Close',
          onclick: () => view.setQuery({ group: null, cursor: null }),
        },
        icon('close'),
      ),
    ),
    group === undefined
      ? h('p', { class: 'faint' }, 'This group is now empty.')
      : h(
          'pre',
          { class: 'error' },
          group.location ? `${chosen?.error}\nraised at ${group.location}` : chosen?.error,
        ),
    dataTable({
      name: 'dead',
      caption: 'Dead letters of this group',
      id: (/** @type {Task} */ task) => task.task_id,
      rows: list.tasks,
      rowClass: () => 'folds',
      columns: columns(
        view,
        list.tasks.some((task) => task.run_id),
      ),
      empty: h('p', { class: 'faint' }, 'No tasks.'),
    }),
    pager(view, list, state),
  );
}

/** @param {View} view @param {boolean} hasRuns @returns {import('../components/table.js').Column<Task>[]} */
function columns(view, hasRuns) {
  return [
    { title: 'ID', isHead: true, cell: (task) => taskLink(task.task_id) },
    { title: 'Run', isHidden: !hasRuns, cell: (task) => runLink(task.run_id) },
    { title: 'Arguments', grows: true, cell: argumentSummary },
    { title: 'Dead-lettered', cell: (task) => ago(task.ended_at) },
    { title: 'Attempts', number: true, minScreen: 'wide', cell: (task) => task.attempts.length },
    { title: 'Error history', grows: true, cell: history },
    {
      title: 'Actions',
      isSticky: true,
      isHidden: !view.may('submit_tasks') && !view.may('admin'),
      cell: (task) =>
        actionButtons(view, () => ({ ticked: new Map([[task.task_id, task.status]]), filter: {} })),
    },
  ];
}

/** The last error, expandable to the errors of all attempts. @param {Task} task */
function history(task) {
  const attempts = task.attempts.filter((attempt) => attempt.error);
  const head = firstLine(task.error ?? task.state_reason, LINE_CHARS_MAX);
  if (attempts.length === 0) return h('span', { class: 'error' }, head);
  return h(
    'details',
    { class: 'trace' },
    h('summary', null, head),
    attempts.map((attempt) =>
      h(
        'div',
        { key: attempt.fencing_token },
        h(
          'p',
          null,
          `Attempt ${attempt.number} `,
          outcomeBadge(attempt.outcome),
          ' ',
          ago(attempt.ended_at),
          h('span', { class: 'faint' }, ` on ${escapeName(attempt.worker_id)}`),
        ),
        memoized(
          'pre',
          { class: 'error', tabindex: '0' },
          String(attempt.fencing_token),
          () => attempt.error ?? '',
        ),
      ),
    ),
  );
}

/** @param {View} view @param {import('../app/schemas.js').TaskList} list @param {{trail: string[]}} state */
function pager(view, list, state) {
  const cursor = view.route.query.get('cursor');
  if (cursor === null && list.next_cursor === null) return null;
  const ahead = () => {
    state.trail.push(cursor ?? '');
    view.setQuery({ cursor: list.next_cursor });
  };
  return h(
    'nav',
    { class: 'pager', 'aria-label': 'Pages of the group' },
    h(
      'button',
      {
        type: 'button',
        disabled: cursor === null,
        onclick: () => view.setQuery({ cursor: state.trail.pop() ?? null }),
      },
      'Previous',
    ),
    h('button', { type: 'button', disabled: list.next_cursor === null, onclick: ahead }, 'Next'),
    h('span', { class: 'faint' }, `${count(list.tasks.length)} shown`),
  );
}
