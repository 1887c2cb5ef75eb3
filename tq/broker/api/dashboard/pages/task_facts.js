/** @file The list of a task's properties. */

import { h } from '../app/dom.js';
import { bytes, count, duration, pluralize, escapeName, statusLabel } from '../app/format.js';
import { timestamp } from '../components/time.js';
import { queueLink, taskLink, typeLink, workerLink } from './links.js';

/** @typedef {import('../app/schemas.js').TaskShown} Task */

const DEPENDENCIES_SHOWN_MAX = 50;
/** Singular label of each counter. */
const CAUSES = /** @type {Record<string, string>} */ ({
  errors: 'error',
  timeouts: 'timeout',
  crashes: 'crash',
  leases_lost: 'lease lost',
  releases: 'release',
  snoozes: 'snooze',
});

/** Facts that apply to a chain or group, which no worker runs. */
const COMPOSITE_FACTS = new Set(['Run', 'Part of', 'Type', 'Created', 'Updated', 'Ended']);

/** @param {Task} task @param {import('../app/schemas.js').WorkflowNodeShown|undefined} node */
export function facts(task, node) {
  const { dependencies, metadata } = task;
  const isComposite = node !== undefined && node.role !== 'task';
  const rows = /** @type {[string, import('../app/dom.js').Children][]} */ ([
    ['Run', task.run_id && task.run_id !== node?.parent_id ? taskLink(task.run_id) : null],
    ['Part of', node?.parent_id ? h('span', { 'data-test': 'parent' }, taskLink(node.parent_id)) : null],
    ['Type', typeLink(task.task_type)],
    ['Queue', queueLink(task.queue)],
    [
      'Priority',
      `${task.priority} (${task.priority >= 200 ? 'high' : task.priority >= 100 ? 'normal' : 'low'})`,
    ],
    ['Worker', workerLink(task.worker_id)],
    ['Created', timestamp(task.created_at)],
    ['Updated', timestamp(task.updated_at)],
    ['Due', task.schedule_at === null ? null : timestamp(task.schedule_at)],
    ['Started', task.started_at === null ? null : timestamp(task.started_at)],
    ['Ended', task.ended_at === null || task.activity === 'stopping' ? null : timestamp(task.ended_at)],
    ['Expires', task.expires_at === null ? null : timestamp(task.expires_at)],
    ['Timeout', duration(task.timeout_seconds * 1000)],
    // The count of a parked task includes its last failure, which was not retried.
    ['Retries', `${count(Math.min(task.retry_count, task.max_retries))} of ${count(task.max_retries)} used`],
    ['Backoff', backOff(task)],
    ['Failures', causes(task)],
    ['Payload', bytes(task.payload_bytes ?? 0)],
    ['Fairness key', task.fair_key ? h('code', null, escapeName(task.fair_key)) : null],
    ['Unique key', task.unique_key === null ? null : h('code', null, escapeName(task.unique_key))],
    ['Depends on', dependencies.length === 0 ? null : dependencyList(dependencies)],
  ]);
  return h(
    'dl',
    { class: 'facts', 'data-test': 'facts' },
    rows
      .filter(([name, value]) => value !== null && (!isComposite || COMPOSITE_FACTS.has(name)))
      .concat(
        Object.entries(metadata).map(([name, value]) => [
          escapeName(name),
          h('code', null, escapeName(value)),
        ]),
      )
      .map(([name, value]) => [h('dt', null, name), h('dd', null, value)])
      .flat(),
  );
}

/** @param {Task} task */
function backOff({ retry: policy }) {
  if (policy.strategy === 'custom')
    return policy.delays_seconds.map((seconds) => duration(seconds * 1000)).join(', ');
  const first = duration(policy.base_seconds * 1000);
  if (policy.strategy === 'fixed') return `${first} each time`;
  return `${policy.strategy} from ${first} to ${duration(policy.cap_seconds * 1000)}`;
}

/** @param {Task} task */
function causes({ counters }) {
  const nonZero = Object.entries(counters).filter(([, times]) => times > 0);
  return nonZero.length === 0
    ? null
    : nonZero
        .map(([name, times]) => pluralize(times, CAUSES[name] ?? statusLabel(name), statusLabel(name)))
        .join(', ');
}

/** @param {string[]} ids */
function dependencyList(ids) {
  return h(
    'ul',
    { class: 'ids', 'data-test': 'dependencies' },
    ids.slice(0, DEPENDENCIES_SHOWN_MAX).map((id) => h('li', null, taskLink(id))),
    ids.length > DEPENDENCIES_SHOWN_MAX
      ? h('li', null, `and ${count(ids.length - DEPENDENCIES_SHOWN_MAX)} more`)
      : null,
  );
}
