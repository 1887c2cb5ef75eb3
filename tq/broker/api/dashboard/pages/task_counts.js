/** @file The tasks page's counts by a field. Each value links to its tasks. */

import * as calls from '../app/calls.js';
import { Tally } from '../app/counting.js';
import { h } from '../app/dom.js';
import { count, escapeName, statusLabel } from '../app/format.js';
import { address } from '../app/router.js';
import { emptyState } from '../components/notice.js';
import { dataTable } from '../components/table.js';

/** @typedef {import('../app/types.js').View} View */

export const GROUPINGS = ['key', 'type', 'queue', 'status', 'release', 'argument', 'metadata'];
/** These count the values of the argument or entry that `by_name` names. */
export const NAMED_GROUPINGS = ['argument', 'metadata'];
const ROWS_MAX = 100;

/** The API's `by`, or empty if the URL asks for no count. @param {URLSearchParams} query */
export function groupingOf(query) {
  const by = query.get('by') ?? '';
  if (!NAMED_GROUPINGS.includes(by)) return by;
  return query.get('by_name') ? `${by}:${query.get('by_name')}` : '';
}

/**
 * @param {import('../app/types.js').TaskFilter} filter @param {string} by @param {AbortSignal} signal
 * @param {(progress: Node) => void} show called before each request but the first
 */
export async function readCounts(filter, by, signal, show) {
  const tally = new Tally();
  await tally.add((bound, cursor) => {
    if (cursor !== null) show(countProgress(tally));
    return calls.count({ ...filter, ...bound, by, cursor }, signal);
  });
  return tally;
}

/** @param {Tally} tally */
function countProgress({ total }) {
  return h(
    'p',
    { role: 'status', key: 'counting', 'data-test': 'counted' },
    h('progress', { 'aria-label': 'Counting' }),
    ` ${count(total)} so far.`,
  );
}

/** @param {View} view @param {Tally} tally */
export function countTable(view, { groups, total }) {
  const by = groupingOf(view.route.query);
  const rows = [...groups].sort((left, right) => right[1] - left[1] || left[0].localeCompare(right[0]));
  return [
    dataTable({
      name: 'counts',
      caption: `Tasks by ${by}`,
      id: ([value]) => value,
      rows: rows.slice(0, ROWS_MAX),
      empty: emptyState('No task matches', 'Without a status, only unfinished tasks are counted.'),
      columns: [
        {
          title: escapeName(by[0]?.toUpperCase() + by.slice(1)),
          isHead: true,
          cell: ([value]) => valueLink(view, value),
        },
        { title: 'Tasks', number: true, cell: ([, tasks]) => count(tasks) },
        {
          title: 'Share',
          grows: true,
          cell: ([, tasks]) => h('progress', { max: total, value: tasks, 'aria-label': 'Share' }),
        },
      ],
    }),
    h(
      'p',
      { class: 'faint', key: 'more-counts' },
      rows.length > ROWS_MAX ? `The largest ${ROWS_MAX} of ${count(rows.length)}.` : '',
    ),
  ];
}

/** @param {View} view @param {string} value */
function valueLink({ route: { query } }, value) {
  if (value === '') return h('span', { class: 'faint' }, 'none');
  const by = query.get('by') ?? '';
  const href = address('/tasks', {
    ...Object.fromEntries(query),
    by: null,
    by_name: null,
    [by === 'type' ? 'task_type' : by]: NAMED_GROUPINGS.includes(by)
      ? `${query.get('by_name')}=${value}`
      : value,
  });
  return h('a', { href, 'data-link': true }, by === 'status' ? statusLabel(value) : escapeName(value));
}
