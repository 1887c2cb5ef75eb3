/** @file Dead letters page: groups by type, error and location, with retry and delete. */

import { nullIfUnsupported } from '../app/api.js';
import * as calls from '../app/calls.js';
import { h } from '../app/dom.js';
import { count, pluralize, escapeName } from '../app/format.js';
import { address } from '../app/router.js';
import { validName, matching, oneOf } from '../components/query_validation.js';
import { emptyState, notice } from '../components/notice.js';
import { dataTable, nextOrder, orderOf, ordersOf, sorted } from '../components/table.js';
import { ago } from '../components/time.js';
import { actionButtons, groupActions, messageList } from './dead_actions.js';
import { deadList } from './dead_list.js';
import { deadLetterFilterBar, shownFilter } from './filters.js';
import { queueLink, runLink, typeLink } from './links.js';

/** @typedef {import('../app/schemas.js').DeadLetterGroupShown} DeadGroup */
/** @typedef {import('../app/schemas.js').DeadLetterGroups} DeadGroups */
/** @typedef {import('../app/types.js').View} View */
/** @typedef {{found: DeadGroups|null, tasks: import('../app/schemas.js').TaskList|null}} Data */
/** @typedef {{trail: string[], revealed: string|null}} State */

const REFRESH_MS = 5_000;
/** Refresh interval while the broker is still grouping. */
const PARTIAL_REFRESH_MS = 2_000;
const LIST_TASKS = 10;

const ORDERS = /** @type {Record<string, (group: DeadGroup) => string|number>} */ ({
  count: (group) => group.count,
  type: (group) => group.task_type,
  queue: (group) => group.queue,
  first: (group) => group.first_seen,
  last: (group) => group.last_seen,
});

const PARAMETERS = {
  task_type: validName,
  queue: validName,
  group: matching(/^[0-9a-f]{1,64}$/, 'group'),
  sort: oneOf(ordersOf(ORDERS)),
  cursor: matching(/^[1-9]\d{0,17}$/, 'cursor'),
};

/** @type {import('../app/types.js').Page<Data, State>} */
export const dlq = {
  name: 'dlq',
  heading: 'Dead letters',
  parameters: PARAMETERS,
  filters: deadLetterFilterBar,
  title: () => 'Dead letters',
  state: () => ({ trail: [], revealed: null }),
  refreshMs: (data) => (data?.found?.complete === false ? PARTIAL_REFRESH_MS : REFRESH_MS),
  load: async ({ route: { query }, signal }) => {
    const group = query.get('group');
    const [found, tasks] = await Promise.all([
      calls
        .deadGroups({ queue: query.get('queue') ?? '', task_type: query.get('task_type') ?? '' }, signal)
        .catch(nullIfUnsupported),
      group === null
        ? null
        : calls.tasksWithArguments(
            {
              status: 'dead_letter',
              fingerprint: group,
              limit: LIST_TASKS,
              cursor: query.get('cursor') ?? '',
            },
            signal,
          ),
    ]);
    return { found, tasks };
  },
  draw,
};

/** @param {View} view @param {Data} data @param {State} state */
function draw(view, { found, tasks }, state) {
  if (found === null) {
    const link = h(
      'a',
      { href: address('/tasks', { status: 'dead_letter' }), 'data-link': true },
      'List them',
    );
    return [
      h('h1', null, 'Dead letters'),
      notice('info', 'unsupported', 'This broker cannot group dead letters. ', link),
    ];
  }
  const order = orderOf(view.route.query.get('sort'), '-count');
  const chosen = view.route.query.get('group');
  const group = found.groups.find((one) =>
    [one, ...(one.messages ?? [])].some((each) => each.fingerprint === chosen),
  );
  if (state.revealed !== chosen) {
    state.revealed = chosen;
    queueMicrotask(() => document.querySelector('main .detail')?.scrollIntoView({ block: 'nearest' }));
  }
  return [
    h(
      'header',
      { class: 'page-head', key: 'head' },
      h('h1', null, 'Dead letters'),
      h(
        'p',
        { class: 'faint', 'data-test': 'match-count' },
        `${pluralize(found.total, 'task')} in ${pluralize(found.groups.length, 'group')}`,
      ),
      found.total === 0 ? null : allActions(view),
    ),
    deadLetterFilterBar(view),
    found.complete
      ? h('span', { key: 'whole' })
      : notice(
          'info',
          'partial',
          `Grouped the newest ${count(found.scanned)} of ${count(found.total)} dead letters; the scan continues.`,
        ),
    found.propagated ? propagatedNote(view, found.propagated) : h('span', { key: 'no-propagated' }),
    chosen === null || tasks === null
      ? h('span', { key: 'no-group' })
      : deadList(view, chosen, group, tasks, state),
    dataTable({
      name: 'groups',
      caption: 'Dead letters by type and error',
      id: (one) => one.fingerprint,
      rows: sorted(found.groups, order, ORDERS),
      order,
      onOrder: (by) => view.setQuery({ sort: nextOrder(order, by) }),
      rowClass: (one) => (one === group ? 'folds shown' : 'folds'),
      empty: emptyState('No dead letters', 'Tasks that fail permanently or run out of retries appear here.'),
      columns: columns(
        view,
        found.groups.some((one) => one.run_id),
      ),
    }),
  ];
}

/** @param {View} view @param {number} total */
function propagatedNote({ route: { query } }, total) {
  const filter = { status: 'dead_letter', queue: query.get('queue'), task_type: query.get('task_type') };
  return h(
    'p',
    { class: 'faint', key: 'propagated', 'data-test': 'propagated' },
    `Root causes only: ${count(total)} more passed on a failure from a member or child, or were handled. `,
    h('a', { href: address('/tasks', filter), 'data-link': true }, 'List all'),
  );
}

/** @param {View} view @param {boolean} hasRuns @returns {import('../components/table.js').Column<DeadGroup>[]} */
function columns(view, hasRuns) {
  return [
    { title: 'Tasks', sort: 'count', number: true, unit: 'in all', cell: (group) => count(group.count) },
    {
      title: 'Error',
      grows: true,
      isHead: true,
      cell: (group) => errors(view, group),
    },
    { title: 'Type', sort: 'type', cell: (group) => typeLink(group.task_type) },
    {
      title: 'Part of',
      isHidden: !hasRuns,
      minScreen: 'wider',
      cell: (group) => runLink(group.run_id, group.run_type),
    },
    { title: 'Raised at', minScreen: 'wide', cell: location },
    {
      title: 'Queue',
      sort: 'queue',
      minScreen: hasRuns ? 'huge' : 'wider',
      cell: (group) => queueLink(group.queue),
    },
    { title: 'First seen', sort: 'first', minScreen: 'huge', cell: (group) => ago(group.first_seen) },
    { title: 'Last seen', sort: 'last', cell: (group) => ago(group.last_seen) },
    {
      title: 'Actions',
      isSticky: true,
      isHidden: !view.may('submit_tasks') && !view.may('admin'),
      cell: (group) => groupActions(view, group, group),
    },
  ];
}

/** @param {DeadGroup} group */
function location(group) {
  if (!group.location) return h('span', { class: 'faint' }, '–');
  const text = escapeName(group.location);
  return h('span', { class: 'location', title: text }, text);
}

/** @param {View} view @param {DeadGroup} group */
function errors(view, group) {
  const messages = messageList(group, (message) => groupLink(view, message));
  if (messages === null) return groupLink(view, group);
  return [messages, groupLink(view, { ...group, error: 'All messages' })];
}

/** @param {View} view @param {{fingerprint: string, error: string}} group or one of its messages */
function groupLink(view, group) {
  const { query } = view.route;
  const href = address('/dlq', {
    group: group.fingerprint,
    sort: query.get('sort'),
    queue: query.get('queue'),
    task_type: query.get('task_type'),
  });
  return h(
    'a',
    { class: 'error', href, 'data-link': true, title: group.error },
    group.error || 'no error message',
  );
}

/** @param {View} view */
function allActions(view) {
  const select = () => ({ ticked: null, filter: { ...shownFilter(), status: 'dead_letter' } });
  return actionButtons(view, select, true);
}
