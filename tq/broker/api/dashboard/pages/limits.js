/** @file Limits page: the closed and the busiest flow-control keys, and operator overrides. */

import { call } from '../app/api.js';
import { h } from '../app/dom.js';
import { count, escapeName, pluralize } from '../app/format.js';
import { showDialog } from '../components/dialog.js';
import { emptyState } from '../components/notice.js';
import { dataTable } from '../components/table.js';
import { timestamp } from '../components/time.js';
import { toast } from '../components/toast.js';
import { errorLink } from './links.js';

/** @typedef {import('../app/types.js').View} View */
/** @typedef {import('../app/schemas.js').KeyShown} Key */
/** @typedef {import('../app/schemas.js').OverrideShown} Override */
/** @typedef {import('../app/schemas.js').LimitList} Limits */

const REFRESH_MS = 2_000;
const LIMITS = '/api/v1/limits';
const SCOPES = ['queue', 'type', 'limit'];

/** @type {import('../app/types.js').Page<Limits, null>} */
export const limits = {
  name: 'limits',
  heading: 'Limits',
  parameters: {},
  title: () => 'Limits',
  state: () => null,
  refreshMs: REFRESH_MS,
  load: ({ signal }) => call('GET', LIMITS, { signal }),
  draw,
};

/** @param {View} view @param {Limits} data */
function draw(view, data) {
  const summary = `${pluralize(data.total_keys, 'key')} in use`;
  return [
    h(
      'header',
      { class: 'page-head', key: 'head' },
      h('h1', null, 'Limits'),
      h('p', { class: 'faint' }, summary),
      view.may('admin') ? button('set-override', 'Set an override', () => setOverride(view)) : null,
    ),
    breakerSection(data.keys.filter((key) => key.closed === 'broken' && key.last_task_id)),
    h('h2', { key: 'overrides-title' }, 'Overrides'),
    overrideTable(view, data.overrides),
    h('h2', { key: 'keys-title' }, 'Busiest keys'),
    keyTable(view, data.keys),
  ];
}

/** Why each key's breaker has tripped. @param {Key[]} rows */
function breakerSection(rows) {
  if (rows.length === 0) return h('span', { key: 'no-breakers', hidden: true });
  return h(
    'section',
    { 'aria-labelledby': 'breakers-title', key: 'breakers' },
    h('h2', { id: 'breakers-title' }, 'Tripped breakers'),
    dataTable({
      name: 'breakers',
      caption: 'Tripped breakers and their latest errors',
      id: (row) => JSON.stringify([row.name, row.key]),
      rows,
      rowClass: () => 'folds',
      empty: h('span'),
      columns: [
        { title: 'Name', isHead: true, cell: (row) => escapeName(row.name) },
        { title: 'Key', isHidden: !rows.some((row) => row.key), cell: (row) => escapeName(row.key) },
        {
          title: 'Latest error',
          grows: true,
          cell: (row) => errorLink(row.last_task_id ?? '', row.last_error ?? ''),
        },
      ],
    }),
  );
}

/** @param {View} view @param {Override[]} rows */
function overrideTable(view, rows) {
  return dataTable({
    name: 'overrides',
    caption: 'Overrides',
    id: (row) => `${row.scope}/${row.name}`,
    rows,
    empty: h('p', { class: 'faint' }, 'No overrides. The limits that tasks declare apply.'),
    columns: [
      { title: 'Name', isHead: true, cell: (row) => escapeName(row.name) },
      { title: 'Scope', cell: (row) => row.scope },
      { title: 'Limit', cell: size },
      {
        title: 'Actions',
        isSticky: true,
        isHidden: !view.may('admin'),
        cell: (row) => button('clear-override', 'Clear', () => clearOverride(view, row)),
      },
    ],
  });
}

/** @param {View} view @param {Key[]} rows */
function keyTable(view, rows) {
  return dataTable({
    name: 'keys',
    caption: 'Busiest keys',
    id: (row) => JSON.stringify([row.role, row.name, row.key]),
    rows,
    rowClass: () => 'folds',
    empty: emptyState(
      'No keys in use',
      'A key is listed while a task with a limit or fair_by is unfinished.',
    ),
    columns: [
      { title: 'Name', isHead: true, cell: (row) => escapeName(row.name) },
      { title: 'Key', cell: (row) => (row.key === '' ? '–' : escapeName(row.key)) },
      { title: 'Role', cell: (row) => row.role },
      { title: 'Limit', cell: (row) => (row.role === 'breaker' ? failures(row) : size(row)) },
      { title: 'State', cell: keyState },
      { title: 'Running', number: true, unit: 'running', cell: (row) => count(row.running) },
      { title: 'Waiting', number: true, unit: 'waiting', cell: (row) => count(row.waiting) },
      {
        title: 'Actions',
        isSticky: true,
        isHidden: !view.may('admin') || !rows.some((row) => row.closed),
        cell: (row) => (row.closed ? button('reopen-key', 'Reopen', () => reopenKey(view, row)) : ''),
      },
    ],
  });
}

/** @param {Key} key */
function keyState({ closed, closed_until, holding }) {
  if (!closed) return holding ? h('b', null, 'at limit') : 'open';
  if (!closed_until) return h('span', null, h('b', null, closed), ', probing');
  return h('span', null, h('b', null, closed), ' until ', timestamp(closed_until));
}

/** @param {Key} key */
const failures = (key) => `${count(key.failures ?? 0)} failed in a row`;

/** @param {Key|Override} limit */
function size({ concurrency, rate, burst }) {
  const parts = concurrency === null ? [] : [`${count(concurrency)} at once`];
  if (rate !== null) parts.push(burst === 1 ? rate : `${rate} (burst ${burst})`);
  return parts.join(', ') || '–';
}

/** @param {string} test @param {string} label @param {() => Promise<void>} act */
function button(test, label, act) {
  return h('button', { type: 'button', class: 'small', 'data-test': test, onclick: () => void act() }, label);
}

/** @param {string} scope @param {string} name */
const pathOf = (scope, name) => `${LIMITS}/${encodeURIComponent(scope)}/${encodeURIComponent(name)}`;

/** @param {View} view */
async function setOverride(view) {
  const values = await showDialog({
    title: 'Set an override',
    confirm: 'Set the override',
    body: h('p', null, 'It applies to waiting tasks at once and lasts until it is cleared.'),
    fields: [
      { name: 'scope', label: 'Scope', hint: SCOPES.join(', ') },
      { name: 'name', label: 'Name', hint: 'The queue, the task type or the name of the limit' },
      { name: 'concurrency', label: 'Concurrency', hint: 'Most tasks running at once' },
      { name: 'rate', label: 'Rate', hint: 'Most starts, such as 10/s or 100/m' },
    ],
    act: async ({ scope = '', name = '', concurrency = '', rate = '' }) => {
      // The broker explains what is wrong with text that is not a number.
      const most = /^\s*\d+\s*$/.test(concurrency) ? Number(concurrency) : concurrency || null;
      await call('PUT', pathOf(scope.trim(), name), { body: { concurrency: most, rate: rate || null } });
    },
  });
  if (values === null) return;
  toast('The override is set');
  void view.reload();
}

/** @param {View} view @param {Key} key */
async function reopenKey(view, { name, key }) {
  const values = await showDialog({
    title: `Reopen ${escapeName(name)}${key === '' ? '' : `, key ${escapeName(key)}`}?`,
    confirm: 'Reopen the key',
    body: h('p', null, 'Its tasks start at once. If the service still fails, they use their retries.'),
    act: async () => void (await call('POST', `${LIMITS}/reopen`, { body: { name, key } })),
  });
  if (values === null) return;
  toast('The key is open');
  void view.reload();
}

/** @param {View} view @param {Override} override */
async function clearOverride(view, { scope, name }) {
  const values = await showDialog({
    title: `Clear the override of ${escapeName(name)}?`,
    confirm: 'Clear the override',
    body: h('p', null, 'Tasks that it holds back may start at once.'),
    act: async () => void (await call('DELETE', pathOf(scope, name), {})),
  });
  if (values === null) return;
  toast('The override is cleared');
  void view.reload();
}
