/** @file Schedules page: next runs and latest outcomes, with run now and pause. */

import { isUnknownOutcome } from '../app/api.js';
import * as calls from '../app/calls.js';
import { h } from '../app/dom.js';
import { duration, escapeName, pluralize } from '../app/format.js';
import { badge, mono } from '../components/badge.js';
import { actionButton } from '../components/button.js';
import { showDialog } from '../components/dialog.js';
import { emptyState } from '../components/notice.js';
import { validName } from '../components/query_validation.js';
import { dataTable } from '../components/table.js';
import { newId } from '../components/task_form.js';
import { ago, full } from '../components/time.js';
import { toast } from '../components/toast.js';
import { typeName } from './links.js';

/** @typedef {import('../app/schemas.js').ScheduleShown} Schedule */
/** @typedef {import('../app/schemas.js').ScheduleList} Data */
/** @typedef {import('../app/types.js').View} View */

const REFRESH_MS = 2_000;
const RUNS_SHOWN = 3;
/** The task id of each schedule's *Run now* that got no reply. @type {Map<string, string>} */
const unanswered = new Map();

/** @type {import('../app/types.js').Page<Data, null>} */
export const schedules = {
  name: 'schedules',
  heading: 'Schedules',
  parameters: { start: validName },
  title: () => 'Schedules',
  state: () => null,
  refreshMs: REFRESH_MS,
  load: ({ route, signal }) => calls.schedules(route.query.get('start'), signal),
  draw,
};

/** @param {View} view @param {Data} data */
function draw(view, data) {
  return [
    h(
      'header',
      { class: 'page-head', key: 'head' },
      h('h1', null, 'Schedules'),
      h('p', { class: 'faint' }, pluralize(data.total, 'schedule')),
    ),
    dataTable({
      name: 'schedules',
      caption: 'Schedules',
      id: (schedule) => schedule.name,
      rows: data.schedules,
      rowClass: () => 'folds',
      empty: emptyState('No schedules', 'Declare one with ', h('code', null, '@app.cron'), '.'),
      columns: columns(view),
    }),
    h(
      'p',
      { key: 'pages' },
      view.route.query.has('start') ? h('a', { href: '/schedules', 'data-link': true }, 'First page') : null,
      ' ',
      data.next_start === null
        ? null
        : h(
            'a',
            { href: `/schedules?start=${encodeURIComponent(data.next_start)}`, 'data-link': true },
            'Next page',
          ),
    ),
  ];
}

/** @param {View} view @returns {import('../components/table.js').Column<Schedule>[]} */
function columns(view) {
  return [
    {
      title: 'Schedule',
      isHead: true,
      cell: (each) => h('span', { class: 'name wraps' }, escapeName(each.name)),
    },
    { title: 'Status', cell: (each) => badge(each.paused ? 'paused' : 'active') },
    { title: 'When', cell: when },
    {
      title: 'Type',
      minScreen: 'wider',
      cell: (each) =>
        h('span', { class: 'name' }, each.workflow ? escapeName(each.workflow) : typeName(each.task_type)),
    },
    { title: 'Next run', cell: (each) => ago(each.next_run_at) },
    { title: 'Last run', minScreen: 'huge', cell: (each) => ago(each.last_run_at) },
    {
      title: 'Latest outcomes',
      grows: true,
      cell: (each) => each.runs.slice(0, RUNS_SHOWN).flatMap(outcome),
    },
    {
      title: 'Actions',
      isSticky: true,
      isHidden: !view.may('submit_tasks') && !view.may('cancel_tasks'),
      cell: (each) => [
        view.may('submit_tasks')
          ? actionButton(
              view,
              { key: `run ${each.name}`, test: 'trigger', act: () => runNow(each) },
              'Run now',
            )
          : null,
        ' ',
        view.may('cancel_tasks')
          ? actionButton(
              view,
              { key: `schedule ${each.name}`, test: 'toggle', act: () => toggle(each) },
              each.paused ? 'Resume' : 'Pause',
            )
          : null,
      ],
    },
  ];
}

/** @param {Schedule} schedule */
function when({ cron, tz, every_seconds }) {
  if (cron === null) return `every ${duration((every_seconds ?? 0) * 1000)}`;
  return [mono(escapeName(cron)), h('span', { class: 'faint' }, ` ${escapeName(tz)}`)];
}

/** @param {Schedule['runs'][number]} run */
function outcome({ task_id, due_at, status }) {
  if (status === null) return [h('span', { class: 'faint', title: full(due_at) }, 'deleted'), ' '];
  return [h('a', { href: `/tasks/${task_id}`, 'data-link': true, title: full(due_at) }, badge(status)), ' '];
}

/** @param {Schedule} schedule */
async function runNow({ name, task_type }) {
  const id = unanswered.get(name) ?? newId();
  const text = unanswered.has(name)
    ? 'The outcome of your last request is unknown. This repeats it, and starts no second run.'
    : `This submits one ${escapeName(task_type)} task. The next due time stays the same.`;
  const values = await showDialog({
    title: `Run ${escapeName(name)} now?`,
    confirm: 'Run now',
    body: h('p', null, text),
    act: () =>
      calls.runSchedule(name, id).catch((error) => {
        if (isUnknownOutcome(error)) unanswered.set(name, id);
        throw error;
      }),
  });
  if (values === null) return;
  unanswered.delete(name);
  toast(`Submitted a run of ${escapeName(name)}`);
}

/** @param {Schedule} schedule */
async function toggle({ name, paused }) {
  await calls.changeSchedule(name, paused ? 'resume' : 'pause');
  toast(`${paused ? 'Resumed' : 'Paused'} ${escapeName(name)}`);
}
