/** @file The task types of all queues, each of which can be paused. */

import * as calls from '../app/calls.js';
import { h } from '../app/dom.js';
import { count, escapeName } from '../app/format.js';
import { address } from '../app/router.js';
import { badge } from '../components/badge.js';
import { actionButton } from '../components/button.js';
import { showDialog } from '../components/dialog.js';
import { icon } from '../components/icon.js';
import { dataTable } from '../components/table.js';
import { toast } from '../components/toast.js';

/** @typedef {import('../app/types.js').View} View */
/** @typedef {{name: string, pending: number, isPaused: boolean}} Row */

const ROWS_MAX = 200;

/** @param {View} view @param {import('../app/schemas.js').QueueWithTypes[]} queues */
export function typeSection(view, queues) {
  /** @type {Map<string, Row>} */
  const types = new Map();
  for (const { task_type: name, pending, paused } of queues.flatMap((queue) => queue.task_types))
    types.set(name, { name, pending: pending + (types.get(name)?.pending ?? 0), isPaused: paused ?? false });
  if (types.size === 0) return h('span', { key: 'no-types', hidden: true });
  // Listed by name, so that a row does not move away from under the pointer.
  const rows = [...types.values()]
    .sort((a, b) => Number(b.isPaused) - Number(a.isPaused) || b.pending - a.pending)
    .slice(0, ROWS_MAX)
    .sort((a, b) => a.name.localeCompare(b.name));
  return h(
    'section',
    { 'aria-labelledby': 'types-title', key: 'types' },
    h('h2', { id: 'types-title' }, types.size > ROWS_MAX ? 'Busiest task types' : 'Task types'),
    dataTable({
      name: 'task-types',
      caption: 'Task types',
      id: (row) => row.name,
      rows,
      rowClass: (row) => (row.isPaused ? 'folds paused' : 'folds'),
      empty: h('span'),
      columns: [
        { title: 'Type', isHead: true, isOwnLine: true, grows: true, cell: nameCell },
        { title: 'Pending', unit: 'pending', number: true, cell: (row) => count(row.pending) },
        { title: 'Actions', isSticky: true, isHidden: !view.may('admin'), cell: (row) => action(view, row) },
      ],
    }),
  );
}

/** @param {Row} row */
function nameCell({ name, isPaused }) {
  return [
    h('a', { href: address('/tasks', { task_type: name }), 'data-link': true }, escapeName(name)),
    isPaused ? h('span', { class: 'paused-mark' }, badge('paused')) : null,
  ];
}

/** @param {View} view @param {Row} row */
function action(view, { name, isPaused }) {
  const key = `type ${name}`;
  return isPaused
    ? actionButton(view, { key, test: 'resume-type', act: () => resume(name) }, icon('play'), 'Resume')
    : actionButton(view, { key, test: 'pause-type', act: () => pause(name) }, icon('pause'), 'Pause');
}

/** @param {string} name */
async function pause(name) {
  const values = await showDialog({
    title: `Pause ${escapeName(name)}?`,
    confirm: 'Pause the type',
    body: h(
      'p',
      null,
      'No task of this type starts, in any queue, until it is resumed. Running tasks continue.',
    ),
    fields: [{ name: 'reason', label: 'Reason', hint: 'Shown beside its tasks' }],
    act: async (input) => void (await calls.pauseType(name, input['reason'] ?? '')),
  });
  if (values !== null) toast(`${escapeName(name)} is paused`);
}

/** @param {string} name */
async function resume(name) {
  await calls.resumeType(name);
  toast(`Resumed ${escapeName(name)}`);
}
