/** @file Workers page: connected workers, their load and running tasks, with drain; and their releases. */

import * as calls from '../app/calls.js';
import { h, s } from '../app/dom.js';
import { addressOption } from '../app/namespace.js';
import { bytes, pluralize, escapeName } from '../app/format.js';
import { validName, oneOf } from '../components/query_validation.js';
import { badge } from '../components/badge.js';
import { showDialog } from '../components/dialog.js';
import { icon } from '../components/icon.js';
import { emptyState, notice } from '../components/notice.js';
import { dataTable, nextOrder, orderOf, ordersOf, sorted } from '../components/table.js';
import { ago } from '../components/time.js';
import { toast } from '../components/toast.js';
import { errorRate, percent } from './error_rate.js';
import { failureTable } from './failures.js';
import { names, releaseLink, taskLink, typeName, workerLink } from './links.js';
import { releaseSection } from './releases.js';
import { heldWorker } from './held_worker.js';
import { slotsAdvice } from './slots_advice.js';
import { taskTable } from './task_table.js';

/** @typedef {import('../app/schemas.js').WorkerShown} Worker */
/** @typedef {import('../app/types.js').View} View */

/**
 * @typedef {object} Data
 * @property {Worker[]} workers
 * @property {import('../app/schemas.js').ReleaseList|null} releases
 * @property {import('../app/schemas.js').TaskList|null} tasks those of the chosen worker
 * @property {import('../app/schemas.js').FailureShown[]|null} failures those of the chosen release
 */

const REFRESH_MS = 2_000;
const TASKS_MAX = 100;
const FAILURES_MAX = 100;
const TASKS_BESIDE = 1;
const BAR = { width: 48, height: 6 };

const ORDERS = /** @type {Record<string, (worker: Worker) => string|number>} */ ({
  id: (worker) => worker.worker_id,
  host: (worker) => `${worker.host} ${worker.pid}`,
  status: (worker) => worker.status,
  release: (worker) => worker.release ?? '',
  errors: (worker) => worker.error_rate ?? -1,
  busy: (worker) => worker.busy_slots ?? 0,
  cpu: (worker) => worker.cpu_percent,
  memory: (worker) => worker.memory_bytes,
  heartbeat: (worker) => worker.last_heartbeat ?? '',
});

/** @type {import('../app/types.js').Page<Data, null>} */
export const workers = {
  name: 'workers',
  heading: 'Workers',
  parameters: { worker: validName, release: validName, sort: oneOf(ordersOf(ORDERS)) },
  title: ({ query }) => escapeName(query.get('worker') ?? query.get('release') ?? 'Workers'),
  state: () => null,
  refreshMs: REFRESH_MS,
  load: async ({ route, signal }) => {
    const worker = route.query.get('worker');
    const release = route.query.get('release');
    const [found, releases, failures, tasks] = await Promise.all([
      calls.workers(signal),
      calls.releases(null, signal),
      release === null ? null : calls.failures({ limit: FAILURES_MAX, release }, signal),
      worker === null ? null : calls.tasksWithArguments({ worker_id: worker, limit: TASKS_MAX }, signal),
    ]);
    return { workers: found, releases, failures, tasks };
  },
  draw,
};

/** @param {View} view @param {Data} data */
function draw(view, data) {
  const order = orderOf(view.route.query.get('sort'), 'id');
  const slots = data.workers.reduce((sum, worker) => sum + worker.capacity, 0);
  const needingSlots = data.workers.filter((worker) => worker.needs_slots).length;
  return [
    h(
      'header',
      { class: 'page-head', key: 'head' },
      h('h1', null, 'Workers'),
      h('p', { class: 'faint' }, `${pluralize(data.workers.length, 'worker')}, ${pluralize(slots, 'slot')}`),
    ),
    h('div', { key: 'held' }, data.workers.flatMap(heldNotice)),
    needingSlots > 0
      ? notice('warn', 'slots', ...slotsAdvice(needingSlots))
      : h('span', { key: 'no-advice' }),
    workerDetail(view, data),
    releaseDetail(view, data),
    dataTable({
      name: 'workers',
      caption: 'Workers',
      id: (worker) => worker.session_id,
      rows: sorted(data.workers, order, ORDERS),
      order,
      onOrder: (by) => view.setQuery({ sort: nextOrder(order, by) }),
      rowClass: (worker) => (worker.worker_id === view.route.query.get('worker') ? 'folds shown' : 'folds'),
      empty: emptyState(
        'No worker is connected',
        'Start one with ',
        h('code', null, `tq-worker${addressOption()}`),
        '.',
      ),
      columns: columns(view, data.workers),
    }),
    releaseSection(data.releases, view.shared.stats, 'last week'),
  ];
}

/** @param {Worker} worker */
function heldNotice({ worker_id, session_id, held_types: task_types = [], held_error: error }) {
  if (task_types.length === 0) return [];
  return [notice('warn', session_id, ...heldWorker({ worker_id, task_types, error: error ?? '' }))];
}

/** @param {View} view @param {Worker[]} all @returns {import('../components/table.js').Column<Worker>[]} */
function columns(view, all) {
  const hasReleases = all.some((worker) => worker.release);
  return [
    {
      title: 'Worker',
      sort: 'id',
      isHead: true,
      cell: (worker) => workerLink(worker.worker_id),
    },
    { title: 'Status', sort: 'status', cell: (worker) => badge(worker.status) },
    {
      title: 'Release',
      sort: 'release',
      isHidden: !hasReleases,
      cell: (worker) => releaseLink(worker.release),
    },
    {
      title: 'Error rate',
      sort: 'errors',
      number: true,
      unit: 'failed',
      cell: (worker) => errorRate(worker.error_rate),
    },
    { title: 'Slots', sort: 'busy', unit: 'busy', cell: slotsOf },
    { title: 'Running', minScreen: 'wider', cell: (worker) => tasksBeside(worker.tasks) },
    { title: 'Types', minScreen: 'wider', grows: true, cell: (worker) => names(worker.task_types, typeName) },
    {
      title: 'Queues',
      minScreen: 'wider',
      cell: (worker) =>
        worker.queues.length === 0 ? h('span', { class: 'faint' }, 'all') : names(worker.queues),
    },
    {
      title: 'CPU',
      sort: 'cpu',
      number: true,
      minScreen: 'wide',
      cell: (worker) => `${worker.cpu_percent} %`,
    },
    {
      title: 'Memory',
      sort: 'memory',
      number: true,
      minScreen: 'wide',
      cell: (worker) => (worker.memory_bytes === 0 ? '–' : bytes(worker.memory_bytes)),
    },
    {
      title: 'Heartbeat',
      sort: 'heartbeat',
      minScreen: 'wide',
      cell: (worker) => ago(worker.last_heartbeat),
    },
    {
      title: 'Host',
      sort: 'host',
      minScreen: hasReleases ? 'widest' : 'wide',
      cell: (worker) => [escapeName(worker.host), h('span', { class: 'faint' }, ` ${worker.pid}`)],
    },
    { title: 'Version', minScreen: 'huge', isHidden: hasReleases, cell: (worker) => worker.version },
    {
      title: 'Actions',
      isSticky: true,
      isHidden: !view.may('admin'),
      cell: (worker) => drainButton(view, worker),
    },
  ];
}

/** @param {Worker} worker */
function slotsOf(worker) {
  const busy = worker.busy_slots ?? 0;
  const all = Math.max(worker.capacity, busy);
  const { width, height } = BAR;
  const bar = s(
    'svg',
    { viewBox: `0 0 ${width} ${height}`, 'aria-hidden': 'true' },
    s('rect', { class: 'all', width, height, rx: height / 2 }),
    s('rect', { class: 'busy', width: all === 0 ? 0 : (busy / all) * width, height, rx: height / 2 }),
  );
  return h(
    'span',
    { class: 'slots', title: `${busy} of ${worker.capacity} slots busy` },
    bar,
    worker.capacity === 0 && busy > 0 ? `${busy} finishing` : `${busy}/${worker.capacity}`,
    worker.needs_slots ? h('span', { class: 'faint' }, 'needs more') : null,
    worker.abandoned ? h('span', { class: 'bad-text' }, `${worker.abandoned} abandoned`) : null,
  );
}

/** @param {string[]} ids */
function tasksBeside(ids) {
  if (ids.length === 0) return h('span', { class: 'faint' }, 'idle');
  const rest = ids.length - TASKS_BESIDE;
  return [
    ids
      .slice(0, TASKS_BESIDE)
      .map((id) => [taskLink(id), ' '])
      .flat(),
    rest > 0 ? h('span', { class: 'faint' }, `+${rest}`) : null,
  ].flat();
}

/** @param {View} view @param {Worker} worker */
function drainButton(view, worker) {
  const isOver = worker.status !== 'active' && worker.status !== 'held';
  return h(
    'button',
    {
      type: 'button',
      class: 'small',
      disabled: isOver,
      'data-test': 'drain',
      onclick: () => void drain(view, worker),
    },
    'Drain',
  );
}

/** @param {View} view @param {Worker} worker */
async function drain(view, worker) {
  const values = await showDialog({
    title: `Drain ${escapeName(worker.worker_id)}?`,
    confirm: 'Drain the worker',
    isDanger: true,
    body: h(
      'p',
      null,
      worker.tasks.length === 0
        ? 'The worker is idle. It will stop accepting tasks and exit.'
        : `The worker will stop accepting tasks, finish ${pluralize(worker.tasks.length, 'running task')} and exit. Tasks that outlast its grace period are requeued without using a retry.`,
    ),
    act: () => calls.drain(worker.session_id),
  });
  if (values === null) return;
  toast(`Draining ${escapeName(worker.worker_id)}`);
  void view.reload();
}

/** @param {View} view @param {Data} data */
function workerDetail(view, { workers: all, tasks }) {
  const id = view.route.query.get('worker');
  if (id === null || tasks === null) return h('span', { key: 'no-detail' });
  const found = all.find((worker) => worker.worker_id === id);
  return h(
    'section',
    { class: 'detail', key: `detail-${id}`, 'aria-labelledby': 'detail-title', 'data-test': 'worker-detail' },
    h(
      'header',
      null,
      h('h2', { id: 'detail-title' }, escapeName(id)),
      found === undefined ? badge('gone') : badge(found.status),
      h('span', { class: 'space' }),
      h('a', { href: '/workers', 'data-link': true, 'aria-label': 'Close' }, icon('close')),
    ),
    found === undefined ? h('p', { class: 'faint' }, 'This worker is no longer connected.') : served(found),
    taskTable({
      name: 'worker-tasks',
      caption: `Tasks running on ${escapeName(id)}`,
      rows: tasks.tasks,
      without: ['Worker', 'Reason', 'Status'],
      empty: h('p', { class: 'faint' }, 'No running tasks.'),
    }),
  );
}

/** @param {Worker} worker */
function served(worker) {
  return h(
    'p',
    null,
    `Connected `,
    ago(worker.connected_at),
    ` from ${escapeName(worker.host)}, pid ${worker.pid}, version ${escapeName(worker.version)}. Serves `,
    worker.task_types.map(escapeName).join(', '),
    ' on ',
    worker.queues.length === 0 ? 'all queues' : worker.queues.map(escapeName).join(', '),
    '.',
  );
}

/** @param {View} view @param {Data} data */
function releaseDetail(view, { releases, failures }) {
  const label = view.route.query.get('release');
  if (label === null || failures === null) return h('span', { key: 'no-release', hidden: true });
  const found = releases?.releases.find((one) => one.release === label);
  return h(
    'section',
    {
      class: 'detail',
      key: `release-${label}`,
      'aria-labelledby': 'release-title',
      'data-test': 'release-detail',
    },
    h(
      'header',
      null,
      h('h2', { id: 'release-title' }, `Failures of release ${escapeName(label)}`),
      h('span', { class: 'space' }),
      h('a', { href: '/workers', 'data-link': true, 'aria-label': 'Close' }, icon('close')),
    ),
    found === undefined
      ? h('p', { class: 'faint' }, 'No worker has run this release in the last week.')
      : h(
          'p',
          null,
          'First seen ',
          ago(found.first_seen),
          `. It has ${pluralize(found.workers, 'worker')} and failed ${percent(found.error_rate ?? 0)}`,
          ` of ${pluralize(found.completed + found.failed, 'attempt')} in the last week.`,
        ),
    failureTable(failures),
  );
}
