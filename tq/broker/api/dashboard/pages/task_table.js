/** @file The task table shared by several pages. */

import { nowMs } from '../app/clock.js';
import { h } from '../app/dom.js';
import { duration, firstLine, escapeName, escapeText } from '../app/format.js';
import { taskBadge } from '../components/badge.js';
import { dataTable } from '../components/table.js';
import { ago } from '../components/time.js';
import { queueLink, taskLink, typeLink, workerLink } from './links.js';

const REASON_CHARS_MAX = 160;
const LIVE = new Set(['pending', 'scheduled', 'blocked', 'failed']);

/** @typedef {import('../app/schemas.js').TaskShown} Task */
/** @typedef {import('../components/table.js').Table<Task>} TaskTable */
/** @typedef {import('../components/table.js').Column<Task>} TaskColumn */

/**
 * @param {Omit<TaskTable, 'columns'|'id'|'label'> & {without?: string[], more?: TaskColumn[]}} table without: titles of
 *   columns to leave out; more: columns at the end
 */
export function taskTable({ without = [], more = [], ...table }) {
  // Arguments and reasons get the room of columns that say nothing new.
  const showsPriority =
    table.order?.by === 'priority' || new Set(table.rows.map((task) => task.priority)).size > 1;
  /** @type {TaskColumn[]} */
  const columns = [
    { title: 'ID', isHead: true, cell: (task) => taskLink(task.task_id) },
    { title: 'Type', sort: 'type', cell: (task) => typeLink(task.task_type) },
    { title: 'Arguments', grows: true, cell: argumentSummary },
    {
      title: 'Queue',
      sort: 'queue',
      unit: 'queue',
      minScreen: 'wide',
      cell: (task) => queueLink(task.queue),
    },
    { title: 'Status', sort: 'status', cell: taskBadge },
    { title: 'Reason', grows: true, minScreen: 'wider', cell: reason },
    {
      title: 'Priority',
      sort: 'priority',
      number: true,
      minScreen: showsPriority ? 'wide' : 'huge',
      cell: (task) => task.priority,
    },
    {
      title: 'Duration',
      sort: 'duration',
      number: true,
      minScreen: 'wide',
      cell: (task) => duration(runMs(task)),
    },
    { title: 'Created', sort: 'created', unit: '', minScreen: 'wide', cell: (task) => ago(task.created_at) },
    {
      title: 'Updated',
      sort: 'updated',
      minScreen: table.order?.by === 'updated' ? 'wide' : 'huge',
      cell: (task) => ago(task.updated_at),
    },
    { title: 'Worker', sort: 'worker', minScreen: 'widest', cell: (task) => workerLink(task.worker_id) },
  ];
  return dataTable({
    rowClass: () => 'folds',
    ...table,
    id: (task) => task.task_id,
    label: (task) => `${escapeName(task.task_type)} ${task.task_id}`,
    columns: [...columns.filter((column) => !without.includes(column.title)), ...more],
  });
}

/** The duration of the current or final attempt, if there is one. @param {Task} task */
export function runMs({ started_at, ended_at }) {
  if (started_at === null) return null;
  return Math.max(0, (ended_at === null ? nowMs() : Date.parse(ended_at)) - Date.parse(started_at));
}

/** @param {Task} task */
export function argumentSummary(task) {
  const text = escapeText(task.arguments ?? '');
  return h('span', { class: 'arguments', title: text || null }, text);
}

/** The wait reason or the error. @param {Task} task */
function reason(task) {
  const text = LIVE.has(task.status) || task.cause_id ? task.state_reason : (task.error ?? '');
  return h(
    'span',
    { class: LIVE.has(task.status) ? 'faint' : 'error', title: text || null },
    firstLine(text, REASON_CHARS_MAX),
  );
}
