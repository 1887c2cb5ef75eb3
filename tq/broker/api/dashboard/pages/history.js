/** @file The choice of an hour, a day or a week, and the charts of a series. */

import { h } from '../app/dom.js';
import { approximate, escapeName } from '../app/format.js';
import { address } from '../app/router.js';
import { chart } from '../components/chart.js';

/** @typedef {import('../app/schemas.js').SeriesShown} Series */
/** @typedef {import('../app/types.js').View} View */
/** @typedef {{at: number|null}} Cursor */

/** The `minutes` parameter and its label. An hour is the default. */
export const WINDOWS = /** @type {[string, string][]} */ ([
  ['', 'hour'],
  ['1440', 'day'],
  ['10080', 'week'],
]);

/** Links to this page over each window. @param {View} view @param {[string, string][]} [windows] */
export function windowLinks({ route }, windows = WINDOWS) {
  const chosen = route.query.get('minutes') ?? '';
  const links = windows.map(([minutes, label]) =>
    h(
      'a',
      {
        href: address(route.path, { ...Object.fromEntries(route.query), minutes }),
        'data-link': true,
        'data-test': `window-${minutes || '60'}`,
        'aria-current': minutes === chosen ? 'true' : null,
      },
      label,
    ),
  );
  return h('div', { class: 'windows', role: 'group', 'aria-label': 'Time window' }, links);
}

/** @param {View} view @param {Series} series @param {Cursor} cursor @param {boolean} [hasSubmitted] */
export function throughputChart(view, series, cursor, hasSubmitted = true) {
  const step = stepName(series);
  // Before the history begins, the broker knows only completions, and a zero may mean no data.
  const completed = series.completed.map((value, at) =>
    value === 0 && series.failed[at] === null ? null : value,
  );
  return chart({
    ...timeAxis(view, series, cursor),
    name: 'throughput',
    title: `Tasks per ${step}`,
    last: step === 'minute' ? 'this minute' : 'latest',
    shape: 'bars',
    layers: [
      { label: 'completed', kind: 'completed', points: completed },
      { label: 'failed attempts', kind: 'dead_letter', points: series.failed },
    ],
    lines: hasSubmitted
      ? [{ label: 'submitted or retried', kind: 'submitted', points: series.submitted }]
      : [],
  });
}

/** @param {View} view @param {Series} series @param {Cursor} cursor */
export function depthChart(view, series, cursor) {
  const isPeak = stepName(series) !== 'minute';
  return chart({
    ...timeAxis(view, series, cursor),
    name: 'depth',
    title: `${isPeak ? 'Peak pending' : 'Pending'} tasks by priority`,
    last: isPeak ? 'latest' : 'now',
    shape: 'area',
    layers: [
      { label: 'high', kind: 'high', points: series.depth.high },
      { label: 'normal', kind: 'normal', points: series.depth.normal },
      { label: 'low', kind: 'low', points: series.depth.low },
    ],
  });
}

/** @param {View} view @param {Series} series @param {Cursor} cursor */
export function runTimeChart(view, series, cursor) {
  return chart({
    ...timeAxis(view, series, cursor),
    name: 'run-time',
    title: 'Run time',
    last: stepName(series) === 'minute' ? 'this minute' : 'latest',
    shape: 'ranges',
    format: approximate,
    layers: [
      { label: 'p50', kind: 'high', points: series.run_ms.p50 },
      { label: 'p99', kind: 'low', points: series.run_ms.p99 },
    ],
  });
}

/** @param {Series} series */
function stepName({ step_seconds: seconds }) {
  if (seconds === 60) return 'minute';
  return seconds < 3600 ? `${seconds / 60} minutes` : `${seconds / 3600} hours`;
}

/** @param {View} view @param {Series} series @param {Cursor} cursor */
function timeAxis(view, series, cursor) {
  return {
    startMs: Date.parse(series.start),
    stepMs: series.step_seconds * 1000,
    marks: series.deploys.map(({ at, release, is_rollback }) => ({
      atMs: Date.parse(at),
      label: `${is_rollback ? 'rollback to' : 'deploy of'} ${escapeName(release)}`,
    })),
    cursor,
    redraw: view.redraw,
  };
}
