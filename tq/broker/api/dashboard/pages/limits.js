/** @file Limits page: the closed and the busiest flow-control keys, and operator overrides. */

import { call } from '../app/api.js';
import { h } from '../app/dom.js';
import { count, escapeName, pluralize } from '../app/format.js';
import { address } from '../app/router.js';
import { showDialog } from '../components/dialog.js';
import { emptyState } from '../components/notice.js';
import { validName } from '../components/query_validation.js';
import { dataTable } from '../components/table.js';
import { timestamp } from '../components/time.js';
import { toast } from '../components/toast.js';
import { limitFilterBar } from './filters.js';
import { changeLimit, clearOverride, LIMITS, setOverride } from './limit_forms.js';
import { errorLink } from './links.js';

/** @typedef {import('../app/types.js').View} View */
/** @typedef {import('../app/schemas.js').KeyShown} Key */
/** @typedef {import('../app/schemas.js').OverrideShown} Override */
/** @typedef {import('../app/schemas.js').LimitList} Limits */

const REFRESH_MS = 2_000;

/** @type {import('../app/types.js').Page<Limits, null>} */
export const limits = {
  name: 'limits',
  heading: 'Limits',
  parameters: { text: validName },
  filters: limitFilterBar,
  title: () => 'Limits',
  state: () => null,
  refreshMs: REFRESH_MS,
  load: ({ route, signal }) => call('GET', LIMITS, { query: { text: route.query.get('text') }, signal }),
  draw,
};

/** @param {View} view @param {Limits} data */
function draw(view, data) {
  const listed =
    data.keys.length < data.total_keys ? `; the busiest ${count(data.keys.length)} are listed` : '';
  const noun = view.route.query.get('text') ? 'matching key' : 'key';
  const summary = `${pluralize(data.total_keys, noun)} in use${listed}`;
  return [
    h(
      'header',
      { class: 'page-head', key: 'head' },
      h('h1', null, 'Limits'),
      h('p', { class: 'faint' }, summary),
      view.may('admin')
        ? button('set-override', 'Set an override', () => setOverride(view, data.keys))
        : null,
    ),
    breakerSection(data.keys.filter((key) => key.closed === 'broken' && key.last_task_id)),
    h('h2', { key: 'overrides-title' }, 'Overrides'),
    overrideTable(view, data.overrides),
    h('h2', { key: 'keys-title' }, 'Busiest keys'),
    limitFilterBar(view),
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
    id: (row) => JSON.stringify([row.scope, row.name, row.key]),
    rowClass: () => 'folds',
    rows,
    empty: h('p', { class: 'faint' }, 'No overrides. The limits that tasks declare apply.'),
    columns: [
      { title: 'Name', isHead: true, cell: (row) => escapeName(row.name) },
      { title: 'Scope', cell: (row) => row.scope },
      { title: 'Key', cell: (row) => (row.key ? escapeName(row.key) : 'all keys') },
      {
        title: 'Limit',
        cell: (row) => [
          size(row),
          row.unused ? h('b', { class: 'bad-text', 'data-test': 'unused' }, ' matches nothing yet') : null,
        ],
      },
      {
        title: 'Actions',
        isSticky: true,
        isHidden: !view.may('admin'),
        cell: (row) =>
          h(
            'span',
            { class: 'actions' },
            changeButton(view, row),
            button('clear-override', 'Clear', () => clearOverride(view, row)),
          ),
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
      view.route.query.get('text') ? 'No key matches' : 'No keys in use',
      'A key is listed while a task with a limit or fair_by is unfinished.',
    ),
    columns: [
      { title: 'Name', isHead: true, cell: (row) => escapeName(row.name) },
      { title: 'Key', cell: (row) => (row.key === '' ? '–' : keyLink(row.key)) },
      { title: 'Role', cell: (row) => row.role },
      { title: 'Limit', cell: (row) => (row.role === 'breaker' ? failures(row) : size(row)) },
      { title: 'State', cell: keyState },
      { title: 'Running', number: true, unit: 'running', cell: (row) => count(row.running) },
      { title: 'Waiting', number: true, unit: 'waiting', cell: (row) => count(row.waiting) },
      {
        title: 'Actions',
        isSticky: true,
        isHidden: !view.may('admin'),
        cell: (row) =>
          h(
            'span',
            { class: 'actions' },
            row.role === 'breaker' ? null : changeButton(view, row),
            row.closed ? button('reopen-key', 'Reopen', () => reopenKey(view, row)) : null,
          ),
      },
    ],
  });
}

/** @param {string} key */
const keyLink = (key) => h('a', { href: address('/tasks', { key }), 'data-link': true }, escapeName(key));

/** @param {View} view @param {Key|Override} row */
const changeButton = (view, row) => button('change-limit', 'Change', () => changeLimit(view, row));

/** @param {Key} key */
function keyState({ closed, closed_until, holding }) {
  if (!closed) return holding ? h('b', null, 'at limit') : 'open';
  if (!closed_until) return h('span', null, h('b', null, closed), ', probing');
  if (closed_until.startsWith('9999')) return h('span', null, h('b', null, closed), ' until resumed');
  return h('span', null, h('b', null, closed), ' until ', timestamp(closed_until));
}

/** @param {Key} key */
const failures = (key) => `${count(key.failures ?? 0)} failed in a row`;

/** @param {Key|Override} limit */
function size({ concurrency, rate, burst, weight }) {
  const parts = concurrency === null ? [] : [`${count(concurrency)} at once`];
  if (rate !== null) parts.push((burst ?? 1) === 1 ? rate : `${rate} (burst ${burst})`);
  else if (burst !== null) parts.push(`burst ${burst}`);
  if (weight !== undefined) parts.push(`weight ${weight}`);
  return parts.join(', ') || '–';
}

/** @param {string} test @param {string} label @param {() => Promise<void>} act */
function button(test, label, act) {
  return h('button', { type: 'button', class: 'small', 'data-test': test, onclick: () => void act() }, label);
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
