/** @file Bulk cancel, retry and delete, with confirmation and progress. */

import * as calls from '../app/calls.js';
import { h } from '../app/dom.js';
import { pluralize } from '../app/format.js';
import { STEP_TASKS, startBulk } from '../components/bulk.js';
import { showDialog } from '../components/dialog.js';
import { COMPENSATIONS } from './task_actions.js';

/** @typedef {import('../app/types.js').TaskFilter} TaskFilter */
/** @typedef {import('../app/types.js').BulkAction} BulkAction */
/** @typedef {import('../components/dialog.js').Field} Field */

const LABELS = /** @type {Record<BulkAction, {verb: string, now: string, done: string}>} */ ({
  cancel: { verb: 'Cancel', now: 'Cancelling', done: 'cancelled' },
  retry: { verb: 'Retry', now: 'Retrying', done: 'retried' },
  delete: { verb: 'Delete', now: 'Deleting', done: 'deleted' },
});

/** The permission that each action requires. */
export const PERMISSIONS = /** @type {Record<BulkAction, import('../app/schemas.js').Permission>} */ ({
  cancel: 'cancel_tasks',
  retry: 'submit_tasks',
  delete: 'admin',
});

/**
 * @typedef {object} Targets ids, or everything that matches the filter
 * @property {string[]|null} ids
 * @property {TaskFilter} filter
 * @property {number} total
 * @property {string} noun `task`, `dead letter`
 * @property {boolean} [isByCause] they are root causes, which stand for their runs
 * @property {string} [where] qualifier for the dialog title
 */

/**
 * Confirm and start a bulk action. Returns whether it started.
 * @param {BulkAction} action
 * @param {Targets} targets
 * @param {() => void} after once it has ended
 */
export async function actOnTasks(action, targets, after) {
  const { verb, now, done } = LABELS[action];
  const what = pluralize(targets.total, targets.noun);
  const values = await showDialog({
    title: `${verb} ${what}${targets.where ?? ''}?`,
    confirm: `${verb} ${what}`,
    isDanger: action !== 'retry',
    test: `bulk-${action}`,
    body: h('p', null, explanation(action, targets)),
    fields: action === 'retry' ? retryFields(targets.total) : action === 'cancel' ? [COMPENSATIONS] : [],
    ...(action === 'delete' && targets.ids === null ? { typed: String(targets.total) } : {}),
  });
  if (values === null) return false;
  const perSecond = Number(values['rate'] || 0);
  const retries = values['max_retries'] ?? '';
  startBulk({
    title: `${now} ${what}`,
    done,
    total: targets.total,
    perSecond: perSecond > 0 ? perSecond : null,
    step: stepper(action, targets, {
      ...(retries === '' ? {} : { max_retries: Number(retries) }),
      ...(values['steps'] === 'restart' ? { restart: true } : {}),
      ...(values['compensations'] === 'skip' ? { compensate: false } : {}),
    }),
    after,
  });
  return true;
}

/**
 * Confirm and retry the matching tasks that are parked until a retry.
 * @param {{task_type: string, queue: string}} filter
 * @param {number} total
 * @param {() => void} after
 */
export async function retryParked(filter, total, after) {
  const values = await showDialog({
    title: 'Retry the parked tasks?',
    confirm: 'Retry the tasks',
    body: h('p', null, 'All matching tasks that wait for a retry resume, and their failed steps run again.'),
  });
  if (values === null) return;
  const step = stepper('retry', { ids: null, filter }, { parked: true });
  startBulk({ title: 'Retrying parked tasks', done: 'retried', total, perSecond: null, step, after });
}

/** @param {number} total @returns {Field[]} */
function retryFields(total) {
  return [
    {
      name: 'rate',
      label: 'Tasks per second',
      type: 'number',
      min: 0.1,
      max: 1000,
      value: total > STEP_TASKS ? '50' : '',
      hint: 'Empty: unlimited. A limit protects the service that failed.',
      half: true,
    },
    {
      name: 'max_retries',
      label: 'Max retries',
      type: 'number',
      min: 0,
      max: 1000,
      hint: 'Empty: keep each task’s limit.',
      half: true,
    },
    {
      name: 'steps',
      label: 'Saved steps',
      type: 'select',
      options: [
        ['resume', 'Keep them and resume'],
        ['restart', 'Discard them and restart'],
      ],
      hint: 'A task whose compensations have run can only be restarted.',
    },
  ];
}

/** @param {BulkAction} action @param {Targets} targets */
function explanation(action, targets) {
  const all =
    targets.ids === null ? 'This applies to all matching tasks, which may be more than were counted. ' : '';
  if (action === 'cancel')
    return `${all}Waiting tasks will not run, and running tasks are stopped. A cancelled task can be retried.`;
  if (action === 'retry' && targets.noun === 'dead letter')
    return `${all}The tasks are requeued and their retry counters reset. The runs that they are part of resume.`;
  if (action === 'retry')
    return `${all}Dead-lettered and cancelled tasks are requeued and their retry counters reset. Others are skipped.`;
  const members = targets.isByCause
    ? 'A task that is part of a failed run is deleted with that whole run. One in an unfinished or completed run is skipped.'
    : 'A member or child is deleted only with its top-level task.';
  return `${all}Finished tasks are deleted with their payload, result and history. ${members} This cannot be undone.`;
}

/**
 * @param {BulkAction} action
 * @param {Pick<Targets, 'ids'|'filter'|'isByCause'>} targets
 * @param {object} options more fields of the request
 * @returns {import('../components/bulk.js').Job['step']}
 */
function stepper(action, { ids, filter, isByCause }, options) {
  const more = {
    ...(action === 'cancel' ? { force: true } : {}),
    ...(isByCause ? { root_causes: true } : {}),
    ...options,
  };
  // Omit unset filters; the API rejects an empty status.
  const wanted = Object.fromEntries(Object.entries(filter).filter(([, value]) => value !== ''));
  // Generated ids sort by time, so a retry reaches dependencies in the same step or an earlier one.
  const ordered = ids?.toSorted() ?? null;
  let at = 0;
  /** @type {string|null} */
  let cursor = null;
  return async (limit, signal) => {
    if (ordered !== null) {
      const step = await calls.bulk(action, { task_ids: ordered.slice(at, at + limit), ...more }, signal);
      at += limit;
      return { ...step, isOver: at >= ordered.length };
    }
    const step = await calls.bulk(action, { filter: wanted, limit, cursor, ...more }, signal);
    cursor = step.next_cursor;
    return { ...step, isOver: cursor === null };
  };
}
