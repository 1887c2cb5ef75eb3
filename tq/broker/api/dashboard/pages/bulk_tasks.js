/** @file Bulk cancel, retry and delete. Each counts its tasks, confirms, and changes only those. */

import * as calls from '../app/calls.js';
import { h } from '../app/dom.js';
import { count, escapeName, pluralize } from '../app/format.js';
import { STEP_TASKS, startBulk } from '../components/bulk.js';
import { showDialog } from '../components/dialog.js';
import { toast } from '../components/toast.js';
import { countNotes, countParts, idsWith, listExcept, partsByStatus } from './bulk_selection.js';
import { COMPENSATIONS, ENDED } from './task_actions.js';

/** @typedef {import('../app/types.js').TaskFilter} TaskFilter */
/** @typedef {import('../app/types.js').BulkAction} BulkAction */
/** @typedef {import('../app/counting.js').Tally} Tally */
/** @typedef {import('../components/dialog.js').Field} Field */
/** @typedef {import('./bulk_selection.js').Part} Part */

export const WAITING = ['pending', 'scheduled', 'blocked', 'failed'];

export const ACTIONS = {
  cancel: {
    verb: 'Cancel',
    now: 'Cancelling',
    done: 'cancelled',
    statuses: [...WAITING, 'in_progress'],
    inRuns: 'up to {} tasks end in all',
    none: 'No selected task can be cancelled: each has finished or changed.',
  },
  retry: {
    verb: 'Retry',
    now: 'Retrying',
    done: 'retried',
    statuses: ['dead_letter', 'cancelled'],
    inRuns: 'up to {} tasks run in all',
    none: 'No selected task is dead-lettered or cancelled.',
  },
  delete: {
    verb: 'Delete',
    now: 'Deleting',
    done: 'deleted',
    statuses: [...ENDED],
    inRuns: '{} tasks are deleted in all',
    none: 'No selected task can be deleted: it must be finished, and a member or child goes only with its top-level task.',
  },
};

/** The permission that each action requires. */
export const PERMISSIONS = /** @type {Record<BulkAction, import('../app/schemas.js').Permission>} */ ({
  cancel: 'cancel_tasks',
  retry: 'submit_tasks',
  delete: 'admin',
});

/** @type {Field} */
const RUNNING = {
  name: 'running',
  label: 'Running tasks',
  type: 'select',
  options: [
    ['keep', 'Let them finish'],
    ['stop', 'Stop them'],
  ],
};

/**
 * @typedef {object} Targets
 * @property {import('./bulk_selection.js').Ticked|null} ticked null: everything that matches the filter
 * @property {TaskFilter} filter without empty values
 * @property {Set<string>} [except] ids to leave out of the matches
 * @property {string} noun `task`, `dead letter`
 * @property {boolean} [isByCause] they are root causes, which stand for their runs
 * @property {string} [where] qualifier for the dialog title
 * @property {Node|null} [details] shown in the dialog
 */

/**
 * Confirm and start a bulk action. Returns whether it started.
 * @param {BulkAction} action
 * @param {Targets} selected
 * @param {() => void} after once it has ended
 */
export async function actOnTasks(action, selected, after) {
  const targets = { ...selected };
  const byCause = targets.isByCause ? { root_causes: true } : {};
  const tally = await countParts(async (signal) => {
    if (targets.except?.size) targets.ticked = await listExcept(targets.filter, targets.except, signal);
    return countedParts(action, targets);
  }, byCause);
  if (tally === null) return false;
  const { now, done, none } = ACTIONS[action];
  if (tally.total === 0) {
    toast(none, { isBad: true });
    after();
    return false;
  }
  const values = await showDialog(confirmation(action, targets, tally, selected.ticked === null));
  if (values === null) return false;
  const perSecond = Number(values['rate'] || 0);
  const retries = values['max_retries'] ?? '';
  startBulk({
    title: `${now} ${pluralize(tally.total, targets.noun)}`,
    done,
    total: targets.ticked?.size ?? tally.total,
    perSecond: perSecond > 0 ? perSecond : null,
    step: stepper(action, changedParts(action, targets), tally, {
      ...byCause,
      // The broker stops a running task only if the part's status is that, or none.
      ...(action === 'cancel' ? { force: values['running'] !== 'keep' } : {}),
      ...(retries === '' ? {} : { max_retries: Number(retries) }),
      ...(values['steps'] === 'restart' ? { restart: true } : {}),
      ...(values['compensations'] === 'skip' ? { compensate: false } : {}),
    }),
    after,
  });
  return true;
}

/** Whether it selects the matches of a filter in every status. @param {Targets} targets */
const isOfAnyStatus = ({ ticked, filter }) => ticked === null && filter.status === undefined;

/** @param {BulkAction} action @param {Targets} targets @returns {Part[]} */
function changedParts(action, targets) {
  const { ticked, filter } = targets;
  const { statuses } = ACTIONS[action];
  if (isOfAnyStatus(targets)) return [{ filter }];
  // A dead letter may depend on a cancelled task, and the reverse, so they are retried together.
  if (action === 'retry' && ticked !== null) return [{ task_ids: idsWith(ticked, statuses), filter: {} }];
  return partsByStatus(ticked, filter, statuses);
}

/** A count without a status is of unfinished tasks. @param {BulkAction} action @param {Targets} targets */
function countedParts(action, targets) {
  const parts = changedParts(action, targets);
  if (action === 'cancel') return parts;
  const level = action === 'delete' && !targets.isByCause ? { top_level: true } : {};
  return parts.flatMap((part) =>
    partsByStatus(null, { ...part.filter, ...level }, ACTIONS[action].statuses).map(({ filter }) => ({
      ...part,
      filter,
    })),
  );
}

/**
 * @param {BulkAction} action
 * @param {Targets} targets
 * @param {Tally} tally
 * @param {boolean} isByFilter
 * @returns {import('../components/dialog.js').DialogSpec}
 */
function confirmation(action, targets, tally, isByFilter) {
  const { verb, inRuns } = ACTIONS[action];
  const what = pluralize(tally.total, targets.noun);
  const reach = tally.reach(action === 'delete' ? 'tasks' : 'incomplete');
  const deletesMore = action === 'delete' && reach > tally.total;
  const others = (targets.ticked?.size ?? 0) - tally.total;
  const filters = Object.entries(targets.filter).map(
    ([name, value]) => `${name} ${escapeName(String(value))}`,
  );
  const cancelFields = isOfAnyStatus(targets) ? [RUNNING, COMPENSATIONS] : [COMPENSATIONS];
  return {
    title: `${verb} ${what}${targets.where ?? ''}?`,
    confirm: `${verb} ${deletesMore ? pluralize(reach, 'task') : what}`,
    isDanger: action !== 'retry',
    test: `bulk-${action}`,
    body: [
      isByFilter && !targets.isByCause
        ? h(
            'p',
            { 'data-test': 'filters' },
            h('strong', null, filters.length ? `With ${filters.join(', ')}.` : 'No filter is set.'),
          )
        : null,
      targets.details,
      h('p', null, explanation(action, targets)),
      ...countNotes(tally, inRuns, reach),
      others > 0 ? h('p', null, `${count(others)} more of the selected tasks will be skipped.`) : null,
    ],
    fields: action === 'retry' ? retryFields(tally.total) : action === 'cancel' ? cancelFields : [],
    ...(action === 'delete' && (isByFilter || deletesMore) ? { typed: String(reach) } : {}),
  };
}

/**
 * Confirm and retry the matching tasks that are parked until a retry.
 * @param {TaskFilter} filter
 * @param {() => void} after
 */
export async function retryParked(filter, after) {
  const parts = [{ filter: { ...filter, status: 'blocked', parked: true } }];
  const tally = await countParts(() => parts);
  if (tally === null) return;
  const values = await showDialog({
    title: `Retry up to ${pluralize(tally.total, 'parked task')}?`,
    confirm: 'Retry the tasks',
    body: h('p', null, 'Those that wait for a retry resume, and their failed steps run again.'),
  });
  if (values === null) return;
  const step = stepper('retry', parts, tally, { parked: true });
  startBulk({
    title: 'Retrying parked tasks',
    done: 'retried',
    total: tally.total,
    perSecond: null,
    step,
    after,
  });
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
  const stops =
    targets.ticked === null
      ? targets.filter.status === 'in_progress'
      : idsWith(targets.ticked, ['in_progress']).length > 0;
  if (action === 'cancel')
    return `${stops ? 'Running tasks are stopped' : 'Waiting tasks will not run'}. A cancelled task can be retried.`;
  if (action === 'retry' && targets.isByCause)
    return 'The tasks are requeued and their retry counters reset. The runs that they are part of resume.';
  if (action === 'retry')
    return 'Dead-lettered and cancelled tasks are requeued and their retry counters reset.';
  const members = targets.isByCause
    ? 'A task that is part of a failed run is deleted with that whole run. One in an unfinished or completed run is skipped.'
    : 'A member or child is deleted only with its top-level task.';
  return `Finished tasks are deleted with their payload, result and history. ${members} This cannot be undone.`;
}

/**
 * Each step is bound to the count, so repeating one changes no task twice.
 * @param {BulkAction} action
 * @param {Part[]} parts
 * @param {Tally} tally
 * @param {object} more more fields of the request
 * @returns {import('../components/bulk.js').Job['step']}
 */
function stepper(action, parts, { asOf }, more) {
  let part = 0;
  let at = 0;
  /** @type {string|null} */
  let cursor = null;
  return async (limit, signal) => {
    const { task_ids: ids, filter } = /** @type {Part} */ (parts[part]);
    const next = ids === undefined ? { limit, cursor } : { task_ids: ids.slice(at, at + limit) };
    const step = await calls.bulk(action, { ...next, filter: { ...filter, as_of: asOf }, ...more }, signal);
    at += limit;
    cursor = step.next_cursor;
    if (ids === undefined ? cursor === null : at >= ids.length) [part, at] = [part + 1, 0];
    return { ...step, isOver: part === parts.length };
  };
}
