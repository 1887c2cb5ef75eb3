/**
 * @file A task's runs, steps and waits on one time axis. Each row says in text what its bar shows, so the
 * bars are hidden from screen readers.
 */

import { nowMs } from '../app/clock.js';
import { h, s } from '../app/dom.js';
import { count, duration, escapeName, pluralize, statusLabel } from '../app/format.js';
import { isExhausted } from '../components/badge.js';
import { ago, full } from '../components/time.js';
import { timeAxis } from '../components/time_axis.js';
import { releaseLink, taskLink, workerLink } from './links.js';
import { attemptDetails } from './task_attempt.js';
import { entriesOf, eventsOfAttempts, hasFailed, rowsOf, UNFOLD_ROWS } from './timeline_rows.js';

/** @typedef {import('../app/schemas.js').TaskShown} Task */
/** @typedef {import('./timeline_rows.js').TimelineEvent} TimelineEvent */
/** @typedef {import('./timeline_rows.js').Entry} Entry */
/** @typedef {import('../components/time_axis.js').Axis} Axis */
/** @typedef {{task: Task, axis: Axis, originMs: number}} Context */

const STEP_KINDS = new Set(['step', 'sleep', 'call', 'signal', 'compensation']);
const WORK_KINDS = new Set(['run', 'step']);
const TITLES = /** @type {Record<string, string|undefined>} */ ({
  submitted: 'Submitted',
  queued: 'In the queue',
  scheduled: 'Scheduled',
  blocked: 'Waiting for other tasks',
  parked: 'Parked',
  backoff: 'Backoff',
  snoozed: 'Snoozed',
  retried: 'Retried manually',
  restarted: 'Restarted manually',
  omitted: 'Not all kept',
});
/** The colour of each outcome, or else of each kind, named after a status. */
const COLOURS = /** @type {Record<string, string|undefined>} */ ({
  done: 'completed',
  completed: 'completed',
  running: 'in_progress',
  suspended: 'in_progress',
  error: 'failed',
  timeout: 'failed',
  failed: 'failed',
  timed_out: 'failed',
  backoff: 'failed',
  parked: 'failed',
  fatal: 'dead_letter',
  crash: 'dead_letter',
  dead_letter: 'dead_letter',
  lease_lost: 'blocked',
  waiting: 'blocked',
  blocked: 'blocked',
  snoozed: 'scheduled',
  scheduled: 'scheduled',
  queued: 'pending',
  expired: 'expired',
});

/**
 * @param {Task} task
 * @param {import('../app/schemas.js').TimelineShown|null} found null if the backend has no timelines
 * @param {Set<string>} unfolded mutated here
 * @param {() => void} redraw
 */
export function timeline(task, found, unfolded, redraw) {
  const entries = entriesOf(found ? withParked(task, found.events) : eventsOfAttempts(task), nowMs());
  const rows = rowsOf(entries, unfolded);
  const axis = timeAxis(rows.map(spanOf));
  const context = { task, axis, originMs: entries[0]?.fromMs ?? 0 };
  const unfold = (/** @type {Entry[]} */ row) => {
    for (const entry of row.slice(0, UNFOLD_ROWS)) unfolded.add(entry.key);
    redraw();
    // The button may be gone, so the focus moves to the first row that it revealed.
    requestAnimationFrame(() => {
      const revealed = document.querySelector(`.events > [data-key="${CSS.escape(keyOf(row))}"]`);
      if (revealed instanceof HTMLElement) revealed.focus();
    });
  };
  const notes = [
    axis.isLinear ? null : 'Long spans are compressed, so that short ones stay visible.',
    found?.omitted_steps ? `The first ${pluralize(found.omitted_steps, 'step')} are only under Steps.` : null,
  ];
  return h(
    'section',
    { class: 'timeline', 'aria-labelledby': 'timeline-title', 'data-test': 'timeline', key: 'timeline' },
    h(
      'header',
      null,
      h('h2', { id: 'timeline-title' }, 'Timeline'),
      h('small', null, notes.join(' ').trim()),
    ),
    h(
      'div',
      { class: 'waterfall' },
      ruler(context),
      h(
        'ol',
        { class: 'events', 'data-test': 'attempts' },
        rows.map((row) =>
          row.length === 1 && row[0] ? eventRow(row[0], context) : foldRow(row, context, unfold),
        ),
      ),
    ),
  );
}

/**
 * The broker reports a task as blocked while it is parked until a retry. Only such a wait ends in a retry.
 * @param {Task} task @param {TimelineEvent[]} events @returns {TimelineEvent[]}
 */
function withParked(task, events) {
  const own = events.filter((event) => !STEP_KINDS.has(event.kind));
  const parked = own.filter((event, at) => {
    const next = own[at + 1];
    return (
      event.kind === 'blocked' && (next ? ['retried', 'restarted'].includes(next.kind) : isExhausted(task))
    );
  });
  return events.map((event) => (parked.includes(event) ? { ...event, kind: 'parked' } : event));
}

/** A row's key as an attribute can hold it. @param {Entry[]} row */
const keyOf = (row) => encodeURIComponent((row[0]?.key ?? '').replace(/\p{Cs}/gu, ''));

/** @param {Entry[]} row @returns {import('../components/time_axis.js').Span} */
function spanOf(row) {
  return {
    fromMs: row[0]?.fromMs ?? 0,
    toMs: Math.max(...row.map((entry) => entry.toMs)),
    isWork: row.some((entry) => WORK_KINDS.has(entry.event.kind)),
  };
}

/** @param {Context} context */
function ruler({ task, axis, originMs }) {
  const last = axis.ticks.length - 1;
  const labels = axis.ticks.map((ms, index) => {
    const anchor = index === 0 ? 'start' : index === last ? 'end' : 'middle';
    const text = index === last && task.ended_at === null ? 'now' : `+${duration(ms - originMs)}`;
    return s('text', { x: `${axis.at(ms)}%`, y: 12, 'text-anchor': anchor }, index === 0 ? '0' : text);
  });
  return h('div', { class: 'ruler', 'aria-hidden': 'true' }, s('svg', { class: 'track' }, labels));
}

/** @param {Entry} entry @param {Context} context */
function eventRow(entry, context) {
  const { event } = entry;
  const { attempts } = context.task;
  const isAttempt = event.kind === 'run' && event.outcome !== 'suspended';
  const attempt = isAttempt ? attempts.find((each) => each.number === event.attempt) : undefined;
  const latestFailure = attempts.filter((each) => each.error && each.outcome !== 'snoozed').at(-1);
  const details =
    (attempt && attemptDetails(attempt, attempt === latestFailure)) ??
    (event.error === null ? null : h('p', { class: 'bad-text' }, event.error));
  const isMoment = entry.fromMs === entry.toMs && !WORK_KINDS.has(event.kind) && event.ended_at !== null;
  const offset = `+${duration(entry.fromMs - context.originMs)}`;
  return h(
    'li',
    {
      key: entry.key,
      class: STEP_KINDS.has(event.kind) ? 'inner' : null,
      tabindex: '-1',
      'data-key': keyOf([entry]),
      'data-event': event.kind,
      'data-kind': colourOf(event),
      'data-test': isAttempt ? 'attempt' : null,
      'data-outcome': event.outcome === 'running' ? null : event.outcome,
    },
    h(
      'div',
      { class: 'what' },
      title(event),
      ' ',
      h('span', { class: 'faint' }, remarks(event, attempt?.release)),
    ),
    h(
      'div',
      { class: 'length', title: event.started_at && `${full(event.started_at)} (${offset})` },
      isMoment
        ? ago(event.started_at)
        : [duration(entry.toMs - entry.fromMs), h('span', { class: 'unseen' }, `, from ${offset}`)],
    ),
    track(context.axis, [bar(entry, context.axis, isMoment)]),
    details === null ? null : h('div', { class: 'more' }, details),
  );
}

/** @param {TimelineEvent} event */
const colourOf = (event) => COLOURS[event.outcome ?? event.kind] ?? 'cancelled';

/** @param {TimelineEvent} event */
function title(event) {
  if (event.name !== null) return h('bdi', null, escapeName(event.name));
  if (event.kind === 'run') return h('strong', null, `Attempt ${event.attempt}`);
  if (event.kind !== 'ended') return TITLES[event.kind] ?? event.kind;
  const status = statusLabel(event.outcome ?? 'ended');
  return h('strong', null, status.slice(0, 1).toUpperCase() + status.slice(1));
}

/** @param {TimelineEvent} event @param {string} [release] @returns {import('../app/dom.js').Child[]} */
function remarks(event, release) {
  const isOpen = event.ended_at === null;
  const words = event.kind === 'ended' ? '' : (event.outcome ?? '').replaceAll('_', ' ');
  const outcome = h('span', { class: hasFailed(event) ? 'bad-text' : null }, words);
  if (event.kind === 'run') {
    const worker = workerLink(event.worker_id);
    worker.title += `, fencing token ${event.fencing_token}`;
    return [outcome, ' on ', worker, ...(release ? [', release ', releaseLink(release)] : [])];
  }
  const verb = event.kind === 'signal' || event.kind === 'call' ? 'times out ' : 'ends ';
  return [
    ...(event.name === null ? [] : [event.kind, ', ', outcome]),
    ...(event.signal === null ? [] : [', received ', h('bdi', null, escapeName(event.signal))]),
    ...(event.child_id === null ? [] : [' ', taskLink(event.child_id)]),
    ...(isOpen && event.due_at !== null ? [event.name === null ? '' : ', ', verb, ago(event.due_at)] : []),
  ];
}

/** @param {Entry[]} row @param {Context} context @param {(row: Entry[]) => void} unfold */
function foldRow(row, { axis }, unfold) {
  const events = row.map((entry) => entry.event);
  const runs = events.filter((event) => event.kind === 'run').length;
  const steps = events.filter((event) => STEP_KINDS.has(event.kind)).length;
  const failed = events.filter(hasFailed).length;
  const parts = [
    runs && pluralize(runs, 'run'),
    steps && pluralize(steps, 'step'),
    failed && `${count(failed)} failed`,
  ];
  const shown = row.length > UNFOLD_ROWS ? `${UNFOLD_ROWS} of ${count(row.length)}` : count(row.length);
  const { fromMs, toMs } = spanOf(row);
  // One bar for each position and colour is enough.
  const bars = new Map(
    row.map((entry) => [`${Math.round(axis.at(entry.fromMs) * 2)}:${colourOf(entry.event)}`, entry]),
  );
  return h(
    'li',
    { key: `fold-${row.at(-1)?.key}`, class: 'fold', 'data-test': 'fold' },
    h(
      'div',
      { class: 'what' },
      h('button', { type: 'button', class: 'link', onclick: () => unfold(row) }, `Show ${shown} more`),
      ' ',
      h('span', { class: 'faint' }, parts.filter(Boolean).join(', ')),
    ),
    h('div', { class: 'length' }, duration(toMs - fromMs)),
    track(
      axis,
      [...bars.values()].map((entry) => bar(entry, axis, false)),
    ),
  );
}

/** @param {Axis} axis @param {SVGElement[]} marks */
function track(axis, marks) {
  const lines = axis.ticks.map((ms) =>
    s('line', { x1: `${axis.at(ms)}%`, x2: `${axis.at(ms)}%`, y2: '100%' }),
  );
  return s('svg', { class: 'track', 'aria-hidden': 'true' }, lines, marks);
}

/**
 * Work is a thick bar and waiting a thin one. Its stroke keeps the shortest bar visible.
 * @param {Entry} entry @param {Axis} axis @param {boolean} isMoment
 */
function bar({ event, fromMs, toMs }, axis, isMoment) {
  const [from, to] = [`${axis.at(fromMs)}%`, `${axis.at(toMs)}%`];
  const colour = { 'data-kind': colourOf(event) };
  if (isMoment) return s('circle', { ...colour, cx: from, cy: '50%', r: 4 });
  const height = WORK_KINDS.has(event.kind) ? 12 : 4;
  const width = `${axis.at(toMs) - axis.at(fromMs)}%`;
  const style = event.ended_at === null ? 'open' : null;
  return s('rect', {
    ...colour,
    class: style,
    x: from,
    y: '50%',
    width: to === from ? 0.1 : width,
    height,
    transform: `translate(0 ${-height / 2})`,
  });
}
