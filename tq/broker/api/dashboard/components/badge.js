/** @file Status and outcome badges. Each has a shape and a label, so colour is never the only signal. */

import { h } from '../app/dom.js';
import { statusLabel } from '../app/format.js';

/** The badge style of each attempt outcome. */
const OUTCOME_KINDS = /** @type {Record<string, string>} */ ({
  done: 'completed',
  error: 'failed',
  timeout: 'failed',
  fatal: 'dead_letter',
  crash: 'dead_letter',
  lease_lost: 'blocked',
  released: 'cancelled',
  cancelled: 'cancelled',
  snoozed: 'scheduled',
});

/** The badge style of each activity. */
const ACTIVITY_KINDS = {
  sleeping: 'scheduled',
  waiting: 'blocked',
  parked: 'failed',
  running: 'in_progress',
  stopping: 'in_progress',
  compensating: 'in_progress',
  handled: 'cancelled',
};

/** @param {string} status a task's, a worker's or a node's */
export function badge(status) {
  return h('span', { class: 'badge', 'data-kind': status, 'data-status': status }, statusLabel(status));
}

/** @param {import('../app/schemas.js').TaskShown} task */
export const isParked = (task) => task.activity === 'parked';

/** Whether only a retry resumes it. @param {import('../app/schemas.js').TaskShown} task */
export const isExhausted = (task) =>
  isParked(task) && /; next try: only after a retry; run `[^`]*`$/.test(task.state_reason);

/** What a task is doing. @param {Pick<import('../app/schemas.js').TaskShown, 'status'|'activity'>} task */
export function taskBadge({ status, activity }) {
  if (!activity) return badge(status);
  return h(
    'span',
    { class: 'badge', 'data-kind': ACTIVITY_KINDS[activity], 'data-status': status },
    activity,
  );
}

/** The same, with the API's word, which filters take. @param {import('../app/schemas.js').TaskShown} task */
export function fullTaskBadge(task) {
  const shown = taskBadge(task);
  if (task.activity) shown.textContent = `${task.activity} (${task.status})`;
  return shown;
}

/** @param {string|null} outcome of an attempt; null = it runs */
export function outcomeBadge(outcome) {
  if (outcome === null) return badge('in_progress');
  return h(
    'span',
    { class: 'badge', 'data-kind': OUTCOME_KINDS[outcome] ?? 'cancelled' },
    statusLabel(outcome),
  );
}

/** Monospaced text for ids and names. @param {string} text @param {string} [title] */
export function mono(text, title) {
  return h('code', { title: title ?? null }, text);
}
