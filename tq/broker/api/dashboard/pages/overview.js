/** @file Overview page: health, backlog, throughput, latency and recent failures. */

import * as calls from '../app/calls.js';
import { h } from '../app/dom.js';
import {
  approximate,
  compactCount,
  count,
  duration,
  escapeName,
  rate,
  pluralize,
  rootCauses,
  statusLabel,
} from '../app/format.js';
import { address } from '../app/router.js';
import { lacksLeader, healthKey } from '../app/watch.js';
import { leaderlessNotice } from '../components/notice.js';
import { oneOf } from '../components/query_validation.js';
import { failureTable } from './failures.js';
import { healthLines } from './health.js';
import { depthChart, throughputChart, windowLinks, WINDOWS } from './history.js';
import { typeName } from './links.js';
import { releaseSection } from './releases.js';

/** @typedef {import('../app/schemas.js').SeriesShown} Series */
/** @typedef {import('../app/types.js').Stats} Stats */
/** @typedef {import('../app/types.js').View} View */
/** @typedef {{at: number|null}} Cursor */

const FAILURES_MAX = 100;
const RELEASES_MAX = 5;
const REFRESH_MS = 2_000;
/** Cache lifetime of slowly changing data. */
const SLOW_MS = 4_000;
const SERIES_MS = 20_000;

const STATES = /** @type {const} */ ([
  ['pending', 'pending_count'],
  ['in_progress', 'in_progress_count'],
  ['scheduled', 'scheduled_count'],
  ['blocked', 'blocked_count'],
  ['failed', 'retrying_count'],
  ['completed', 'completed_count'],
  ['dead_letter', 'dead_letter_count'],
  ['cancelled', 'cancelled_count'],
  ['expired', 'expired_count'],
]);

/**
 * @typedef {object} State
 * @property {Cursor} throughput
 * @property {Cursor} depth
 * @property {Map<string, {version: string|number, value: unknown}>} cached
 * @property {Numbers|null} numbers the last loaded values
 */

/**
 * @typedef {object} Data
 * @property {import('../app/schemas.js').HealthShown} health
 * @property {import('../app/schemas.js').ClusterShown} cluster
 * @property {Numbers|null} numbers null if there has been no leader since the page opened
 */

/**
 * @typedef {object} Numbers Data that requires a leader.
 * @property {import('../app/schemas.js').WorkerShown[]} workers
 * @property {import('../app/schemas.js').FailureShown[]} failures
 * @property {import('../app/schemas.js').ReleaseList|null} releases
 * @property {Series} series
 * @property {Stats} stats
 */

/** @type {import('../app/types.js').Page<Data, State>} */
export const overview = {
  name: 'overview',
  heading: 'Overview',
  parameters: { minutes: oneOf(['1440', '10080']) },
  title: () => 'Overview',
  state: () => ({ throughput: { at: null }, depth: { at: null }, cached: new Map(), numbers: null }),
  refreshMs: REFRESH_MS,
  needsNoLeader: true,
  load,
  draw,
};

/**
 * Load health and membership from this node, and the rest through the leader.
 * @param {View} view
 * @param {State} state
 * @returns {Promise<Data>}
 */
async function load(view, state) {
  const { signal, shared } = view;
  const reading = lacksLeader(shared) ? null : readNumbers(view, state);
  // Without a leader this rejects late and is never awaited.
  reading?.catch(() => undefined);
  const [health, cluster] = await Promise.all([
    shared.health ?? calls.health(signal),
    cached(state, 'cluster', `${slot(SLOW_MS)} ${healthKey(shared)}`, () => calls.cluster(signal)),
  ]);
  if (health.leader !== null) state.numbers = await (reading ?? readNumbers(view, state));
  return { health, cluster, numbers: state.numbers };
}

/**
 * Cache each part according to how often it changes; many dashboards may share a broker.
 * @param {View} view
 * @param {State} state
 * @returns {Promise<Numbers>}
 */
async function readNumbers({ route, signal, shared }, state) {
  const minutes = route.query.get('minutes');
  const { stats: live } = shared;
  // Refetch failures only when the stream's failure count changes.
  const failed = live?.minute === undefined ? performance.now() : `${live.minute.at} ${live.minute.failed}`;
  const [workers, failures, releases, series, stats] = await Promise.all([
    cached(state, 'workers', slot(SLOW_MS), () => calls.workers(signal)),
    cached(state, 'failures', failed, () => calls.failures({ limit: FAILURES_MAX }, signal)),
    cached(state, 'releases', `${slot(SLOW_MS)} ${minutes}`, () => calls.releases(minutes ?? '60', signal)),
    // The stream updates the charts, so the whole series is rarely refetched.
    cached(state, 'series', `${slot(SERIES_MS)} ${minutes}`, () => calls.series({ minutes }, signal)),
    live ?? calls.stats(signal),
  ]);
  return { workers, failures, releases, series: { ...series, deploys: releases?.deploys ?? [] }, stats };
}

/** Index of the current interval of `ms` milliseconds. @param {number} ms */
function slot(ms) {
  return Math.floor(performance.now() / ms);
}

/**
 * Return the cached value, or fetch it if `version` changed.
 * @template T
 * @param {State} state
 * @param {string} name
 * @param {string|number} version
 * @param {() => Promise<T>} read
 * @returns {Promise<T>}
 */
async function cached(state, name, version, read) {
  const before = state.cached.get(name);
  if (before?.version === version) return /** @type {T} */ (before.value);
  const value = await read();
  state.cached.set(name, { version, value });
  return value;
}

/** @param {View} view @param {Data} data @param {State} state */
function draw(view, data, state) {
  const { numbers } = data;
  const { health, live } = view.shared;
  const report = {
    health: health ?? data.health,
    cluster: data.cluster,
    workers: numbers?.workers ?? null,
  };
  const stats = view.shared.stats ?? numbers?.stats ?? null;
  const title = h('h1', { class: 'unseen' }, 'Overview');
  const lines = healthLines(report, stats, health === null && live === 'stale');
  if (numbers === null || stats === null) return [title, lines, ...leaderlessNotice()];
  const window = new Map(WINDOWS).get(view.route.query.get('minutes') ?? '');
  const isHour = numbers.series.step_seconds === 60;
  const series = isHour ? withLiveMinute(numbers.series, stats) : numbers.series;
  return [
    title,
    lines,
    states(stats),
    h(
      'div',
      { class: 'charts', key: 'charts' },
      windowLinks(view),
      throughputChart(view, series, state.throughput),
      depthChart(view, series, state.depth),
    ),
    vitals(numbers, stats, (isHour ? stats.latency : undefined) ?? series.latency),
    releaseSection(numbers.releases, stats, `last ${window}`, RELEASES_MAX),
    h(
      'section',
      { 'aria-labelledby': 'failures-title', key: 'failures' },
      h('h2', { id: 'failures-title' }, 'Latest failures'),
      failureTable(numbers.failures),
    ),
  ];
}

/** @param {Stats} stats */
function states(stats) {
  return h(
    'ul',
    { class: 'states', 'aria-label': 'Tasks by status', key: 'states' },
    STATES.map(([status, field]) => {
      const total = status === 'dead_letter' ? rootCauses(stats) : stats[field];
      // The task list would show more dead letters than were counted.
      const href = total === stats[field] ? address('/tasks', { status }) : '/dlq';
      return h(
        'li',
        { 'data-kind': status, class: total === 0 ? 'zero' : null },
        h(
          'a',
          { href, 'data-link': true, 'data-test': `count-${status}` },
          h('b', { title: count(total) }, compactCount(total)),
          h('span', null, statusLabel(status)),
        ),
      );
    }),
  );
}

/**
 * Merge the stream's current minute into the series.
 * @param {Series} series
 * @param {Stats} stats
 * @returns {Series}
 */
function withLiveMinute(series, stats) {
  const { minute } = stats;
  if (minute === undefined) return series;
  const steps = series.submitted.length;
  const at = Math.round((Date.parse(minute.at) - Date.parse(series.start)) / (series.step_seconds * 1000));
  const shift = Math.max(0, at - (steps - 1));
  if (at < steps - 1) return series;
  const along = (/** @type {import('../app/types.js').Points} */ points, /** @type {number} */ last) =>
    [...points, .../** @type {null[]} */ (Array(shift).fill(null))]
      .slice(shift, shift + steps - 1)
      .concat(last);
  return {
    ...series,
    start: new Date(Date.parse(series.start) + shift * series.step_seconds * 1000).toISOString(),
    submitted: along(series.submitted, minute.submitted),
    completed: along(series.completed, minute.completed),
    failed: along(series.failed, minute.failed),
    depth: {
      high: along(series.depth.high, minute.depth.high),
      normal: along(series.depth.normal, minute.depth.normal),
      low: along(series.depth.low, minute.depth.low),
    },
  };
}

/** @param {Numbers} numbers @param {Stats} stats @param {import('../app/schemas.js').LatencyShown} latency */
function vitals(numbers, stats, latency) {
  const over = `last ${new Map(WINDOWS).get(String(latency.window_seconds / 60)) ?? pluralize(latency.window_seconds / 60, 'minute')}`;
  const active = numbers.workers.filter((worker) => worker.status === 'active');
  const slots = active.reduce((sum, worker) => sum + worker.capacity, 0);
  const busy = active.reduce((sum, worker) => sum + (worker.busy_slots ?? 0), 0);
  return h(
    'dl',
    { class: 'vitals', key: 'vitals' },
    vital(
      'Oldest pending',
      'oldest',
      stats.pending_count === 0 ? 'none' : duration(stats.oldest_pending_age_ms),
    ),
    vital('Longest running', 'longest-running', ...longestRunning(stats)),
    vital('Queue wait', 'queue-wait', ...percentiles(latency.queue_wait_ms), h('small', null, over)),
    vital(
      'Run time',
      'run-time',
      ...percentiles(latency.run_ms),
      h('small', null, `${over}, `, h('a', { href: address('/timings', {}), 'data-link': true }, 'by type')),
    ),
    vital(
      'Active workers',
      'active-workers',
      count(active.length),
      h('small', null, `busy slots: ${count(busy)} of ${count(slots)}`),
    ),
    vital(
      'Last hour',
      'last-hour',
      figure(compactCount(stats.completed_last_hour), 'completed'),
      figure(
        compactCount(stats.failed_last_hour),
        stats.propagated_count ? 'dead-lettered, with parents' : 'dead-lettered',
      ),
    ),
    vital(
      'Throughput',
      'rate',
      figure(rate(sum(stats, 'in_per_minute')), 'in'),
      figure(rate(sum(stats, 'out_per_minute')), 'out'),
    ),
  );
}

/** @param {Stats} stats */
function longestRunning({ longest_running: task, in_progress_count: running }) {
  if (!task) return [running === 0 ? 'none' : '–'];
  const name = escapeName(task.task_type);
  const link = h(
    'a',
    { href: `/tasks/${task.task_id}`, 'data-link': true, title: name },
    typeName(task.task_type),
  );
  return [duration(task.running_ms), h('small', { class: 'wraps' }, link)];
}

/** @param {Stats} stats @param {'in_per_minute'|'out_per_minute'} field */
function sum(stats, field) {
  return stats.queues.reduce((total, queue) => total + (queue[field] ?? 0), 0);
}

/** A tile. @param {string} title @param {string} test @param {...import('../app/dom.js').Children} lines */
function vital(title, test, ...lines) {
  const rows = lines.map((line) => h('div', null, line));
  return h('div', null, h('dt', null, title), h('dd', { 'data-test': test }, rows));
}

/** @param {string} value @param {string} label */
function figure(value, label) {
  return [value, h('small', null, ` ${label}`)];
}

/** Estimated from histogram buckets. @param {import('../app/schemas.js').Percentiles} found */
function percentiles({ p50, p99 }) {
  if (p50 === null || p99 === null) return [figure('–', 'no tasks ran')];
  return [figure(approximate(p50), 'p50'), figure(approximate(p99), 'p99')];
}
