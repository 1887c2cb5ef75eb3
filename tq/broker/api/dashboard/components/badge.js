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

/** @param {string} status a task's, a worker's or a node's */
export function badge(status) {
  return h('span', { class: 'badge', 'data-kind': status, 'data-status': status }, statusLabel(status));
}

/** @param {import('../app/schemas.js').TaskShown} task */
export const isParked = (task) => task.ended_at === null && task.state_reason.startsWith('parked:');

/** Whether only a retry resumes it. @param {import('../app/schemas.js').TaskShown} task */
export const isExhausted = (task) =>
  isParked(task) && /; next try: only after a retry; run `[^`]*`$/.test(task.state_reason);

/** A task's status, or that it is parked. @param {import('../app/schemas.js').TaskShown} task */
export function taskBadge(task) {
  if (!isParked(task)) return badge(task.status);
  return h('span', { class: 'badge', 'data-kind': 'failed', 'data-status': task.status }, 'parked');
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
