/** @file Timings page: run times and error rate per task type. */

import { nullIfUnsupported } from '../app/api.js';
import * as calls from '../app/calls.js';
import { h } from '../app/dom.js';
import { approximate, count, duration } from '../app/format.js';
import { address } from '../app/router.js';
import { emptyState, notice } from '../components/notice.js';
import { oneOf } from '../components/query_validation.js';
import { dataTable, nextOrder, orderOf, ordersOf, sorted } from '../components/table.js';
import { choice } from './filters.js';
import { typeLink } from './links.js';

/** @typedef {import('../app/schemas.js').TimingsShown} Timings */
/** @typedef {Timings['task_types'][number]} Row */

const REFRESH_MS = 5_000;
const WINDOWS = /** @type {[string, string][]} */ ([
  ['', 'last hour'],
  ['15', 'last 15 minutes'],
  ['5', 'last 5 minutes'],
]);
/** The row shared by the types beyond the broker's limit. */
const OTHER = 'other';

const ORDERS = /** @type {Record<string, (row: Row) => string|number>} */ ({
  type: (row) => row.task_type,
  completed: (row) => row.completed,
  failed: (row) => row.failed,
  errors: (row) => row.error_rate ?? -1,
  dead: (row) => row.dead_lettered,
  mean: (row) => row.mean_ms ?? -1,
  p50: (row) => row.p50_ms ?? -1,
  p99: (row) => row.p99_ms ?? -1,
  total: (row) => row.total_ms,
});

/** @type {import('../app/types.js').Page<Timings|null, null>} */
export const timings = {
  name: 'timings',
  heading: 'Timings',
  parameters: { minutes: oneOf(['5', '15']), sort: oneOf(ordersOf(ORDERS)) },
  title: () => 'Timings',
  state: () => null,
  refreshMs: (found) => (found === null ? 12 * REFRESH_MS : REFRESH_MS),
  load: ({ route, signal }) => calls.timings(route.query.get('minutes'), signal).catch(nullIfUnsupported),
  draw,
};

/** @param {import('../app/types.js').View} view @param {Timings|null} found */
function draw(view, found) {
  const title = h('h1', null, 'Timings');
  if (found === null)
    return [title, notice('info', 'unsupported', 'This broker does not keep timings per task type.')];
  const order = orderOf(view.route.query.get('sort'), '-total');
  return [
    h(
      'header',
      { class: 'page-head', key: 'head' },
      title,
      h('p', { class: 'faint' }, `Attempts of the last ${duration(found.window_seconds * 1000)}`),
    ),
    h('div', { class: 'filters', key: 'filters' }, choice(view, 'minutes', 'Window', WINDOWS)),
    dataTable({
      name: 'timings',
      caption: 'Run times and errors by task type',
      id: (row) => row.task_type,
      rows: sorted(found.task_types, order, ORDERS),
      order,
      onOrder: (by) => view.setQuery({ sort: nextOrder(order, by) }),
      empty: emptyState('No attempt has ended', 'A task type appears here once one of its tasks has run.'),
      columns: COLUMNS,
    }),
  ];
}

/** @type {import('../components/table.js').Column<Row>[]} */
const COLUMNS = [
  {
    title: 'Type',
    sort: 'type',
    isHead: true,
    cell: (row) => (row.task_type === OTHER ? OTHER : typeLink(row.task_type)),
  },
  {
    title: 'Completed',
    sort: 'completed',
    number: true,
    minScreen: 'wide',
    cell: (row) => count(row.completed),
  },
  { title: 'Failed', sort: 'failed', number: true, minScreen: 'wide', cell: (row) => count(row.failed) },
  { title: 'Error rate', sort: 'errors', number: true, cell: errorRate },
  { title: 'Dead-lettered', sort: 'dead', number: true, minScreen: 'wide', cell: deadLetters },
  { title: 'Mean', sort: 'mean', number: true, cell: (row) => duration(row.mean_ms) },
  { title: 'p50', sort: 'p50', number: true, minScreen: 'wide', cell: (row) => estimate(row.p50_ms) },
  { title: 'p99', sort: 'p99', number: true, minScreen: 'wide', cell: (row) => estimate(row.p99_ms) },
  { title: 'Total', sort: 'total', number: true, cell: (row) => duration(row.total_ms) },
];

/** @param {number|null} ms */
function estimate(ms) {
  return ms === null ? '–' : approximate(ms);
}

/** @param {Row} row */
function errorRate({ error_rate: rate }) {
  if (rate === null) return '–';
  const text = rate > 0 && rate < 0.001 ? '< 0.1%' : `${(rate * 100).toFixed(1)}%`;
  return h('span', { class: rate > 0 ? 'error' : 'faint' }, text);
}

/** @param {Row} row */
function deadLetters({ task_type, dead_lettered }) {
  if (dead_lettered === 0 || task_type === OTHER) return count(dead_lettered);
  return h('a', { href: address('/dlq', { task_type }), 'data-link': true }, count(dead_lettered));
}
