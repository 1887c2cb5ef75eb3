/** @file Actions on a single task, each with a confirmation dialog. */

import { ApiError, isUnknownOutcome } from '../app/api.js';
import * as calls from '../app/calls.js';
import { h } from '../app/dom.js';
import { escapeName, statusLabel, unescapeName } from '../app/format.js';
import { packJson } from '../app/msgpack_write.js';
import { isExhausted } from '../components/badge.js';
import { showDialog } from '../components/dialog.js';
import { isJson, toBase64 } from '../components/payload.js';
import { newId, submitTask } from '../components/task_form.js';
import { toast, toastError } from '../components/toast.js';
import { countParts, effectNote } from './bulk_counts.js';
import { withLinks } from './links.js';

/** @typedef {import('../app/schemas.js').TaskShown} Task */
/** @typedef {import('../app/types.js').View} View */
/** @typedef {import('../components/dialog.js').DialogSpec} DialogSpec */

const WORKFLOW_QUEUE = 'tq.workflows';
const RESTART =
  'The task’s saved steps, signals and children are discarded, and it runs from the beginning. Its side effects happen again.';
/** Words that are often typed for a JSON literal. Quoting them would send a string, which is always true. */
const LITERALS = new Map([
  ['true', 'true'],
  ['false', 'false'],
  ['none', 'null'],
  ['null', 'null'],
]);

/** @type {import('../components/dialog.js').Field} */
export const COMPENSATIONS = {
  name: 'compensations',
  label: 'Compensations',
  type: 'select',
  options: [
    ['run', 'Run them'],
    ['skip', 'Skip them'],
  ],
  hint: 'This also applies to the children that are cancelled.',
};

/** Terminal statuses. */
export const ENDED = new Set(['completed', 'dead_letter', 'cancelled', 'expired']);

/**
 * An open dialog, and the task statuses in which it still applies.
 * @typedef {{appliesTo: (status: string) => boolean, controller: AbortController, mayHaveActed?: boolean}} OpenDialog
 * @typedef {{dialog: OpenDialog|null}} DialogState
 */

/**
 * Show a dialog for as long as the task's status allows its action.
 * @param {DialogState} state
 * @param {(status: string) => boolean} appliesTo
 * @param {DialogSpec} spec
 */
async function showDialogWhile(state, appliesTo, spec) {
  const controller = new AbortController();
  state.dialog = { appliesTo, controller };
  let mayHaveActed = false;
  /** @param {import('../components/dialog.js').Values} input */
  const act = async (input) => {
    // The action's own status change may arrive before its response, and must not dismiss the dialog.
    state.dialog = null;
    try {
      await spec.act?.(input);
    } catch (error) {
      mayHaveActed ||= isUnknownOutcome(error);
      state.dialog ??= { appliesTo, controller, mayHaveActed };
      throw error;
    }
  };
  const values = await showDialog({ ...spec, act, until: controller.signal });
  state.dialog = null;
  return values;
}

/**
 * Show the dialog of a cancel or retry, with the broker's count if it reaches a workflow.
 * @param {'cancel'|'retry'} action
 * @param {Task} task
 * @param {DialogState} state
 * @param {(status: string) => boolean} appliesTo
 * @param {DialogSpec} spec
 */
async function showCounted(action, task, state, appliesTo, spec) {
  if (!task.run_id && task.queue !== WORKFLOW_QUEUE) return showDialogWhile(state, appliesTo, spec);
  const tally = await countParts(() => [{ task_ids: [task.task_id], filter: {} }], { action });
  if (tally === null) return null;
  const body = [spec.body, effectNote(tally, action === 'retry' ? 'run' : 'end')].flat();
  return showDialogWhile(state, appliesTo, { ...spec, body });
}

/**
 * Close the dialog if the task's new status rules out its action.
 * @param {DialogState} state
 * @param {Task} task
 */
export function closeObsoleteDialog({ dialog }, { status }) {
  if (dialog === null || dialog.appliesTo(status)) return;
  dialog.controller.abort();
  toast(`The task is now ${statusLabel(status)}${dialog.mayHaveActed ? '' : '; no action was taken'}`);
}

/** @param {string} status */
export const canCancel = (status) => !ENDED.has(status);
/** @param {string} status */
export const canRetry = (status) => status === 'dead_letter' || status === 'cancelled';
/** @param {string} status */
export const canRunNow = (status) => status === 'scheduled' || status === 'failed';
/** @param {string} status */
export const canReplay = (status) => status === 'scheduled' || status === 'blocked';
/** @param {string} status */
export const canSetPriority = (status) => !ENDED.has(status) && status !== 'in_progress';

/** @param {View} view @param {Task} task @param {DialogState} state */
export async function runNow(view, task, state) {
  const values = await showDialogWhile(state, canRunNow, {
    title: 'Run this task now?',
    confirm: 'Run now',
    isOnce: true,
    body: h('p', null, 'The task skips its remaining delay and joins its queue.'),
    act: () => calls.update(task.task_id, { run_now: true }),
  });
  if (values === null) return;
  toast('Queued');
  void view.reload();
}

/** @param {View} view @param {Task} task @param {DialogState} state */
export async function replay(view, task, state) {
  const values = await showDialogWhile(state, canReplay, {
    title: 'Replay this task now?',
    confirm: 'Replay now',
    body: h(
      'p',
      null,
      'A worker replays its saved steps, so that its waits follow the present code. No deadline moves.',
    ),
    act: async () => {
      const { done, reason } = await calls.replay([task.task_id]);
      if (done === 0) throw new Error(reason);
    },
  });
  if (values === null) return;
  toast('Queued');
  void view.reload();
}

/** @param {View} view @param {Task} task @param {DialogState} state */
export async function setPriority(view, task, state) {
  const hint = '0–255, or high, normal, low. Higher runs first.';
  const values = await showDialogWhile(state, canSetPriority, {
    title: 'Change the priority',
    confirm: 'Change priority',
    fields: [{ name: 'priority', label: 'Priority', value: String(task.priority), required: true, hint }],
    act: (input) => {
      const text = (input['priority'] ?? '').trim();
      return calls.update(task.task_id, { priority: /^\d+$/.test(text) ? Number(text) : text });
    },
  });
  if (values === null) return;
  toast('Priority changed');
  void view.reload();
}

/** @param {View} view @param {Task} task @param {DialogState} state @param {boolean} hasSteps */
export async function cancel(view, task, state, hasSteps) {
  const runs = task.status === 'in_progress';
  const body = h(
    'p',
    null,
    runs
      ? 'The task is running. Its handler will be told to stop; side effects are not rolled back.'
      : 'The task will not run. A cancelled task can be retried.',
  );
  /** @type {DialogSpec} */
  const spec = {
    title: 'Cancel this task?',
    confirm: 'Cancel the task',
    isDanger: true,
    body,
    fields: hasSteps ? [COMPENSATIONS] : [],
    act: (input) => calls.cancel(task.task_id, runs, input['compensations'] !== 'skip'),
  };
  const appliesTo = (/** @type {string} */ status) => canCancel(status) && (runs || status !== 'in_progress');
  if ((await showCounted('cancel', task, state, appliesTo, spec)) === null) return;
  toast('Cancelled');
  void view.reload();
}

/** @param {View} view @param {Task} task @param {DialogState} state */
export async function cancelWorkflow(view, task, state) {
  const values = await showCounted('cancel', task, state, canCancel, {
    title: 'Cancel this workflow?',
    confirm: 'Cancel the workflow',
    isDanger: true,
    body: h('p', null, 'Its unfinished members are cancelled, and running ones are told to stop.'),
    fields: [COMPENSATIONS],
    act: (input) => calls.cancel(task.task_id, true, input['compensations'] !== 'skip'),
  });
  if (values === null) return;
  toast('Cancelled');
  void view.reload();
}

/** @param {View} view @param {Task} task @param {DialogState} state */
export async function resume(view, task, state) {
  await retryOrRestart(view, task, state, 'Resumed', {
    title: 'Resume this workflow?',
    confirm: 'Resume the workflow',
    body: h('p', null, 'Failed and cancelled members run again. Completed ones keep their results.'),
    act: () => calls.retry(task.task_id, null),
  });
}

/**
 * Confirm a retry. If the broker refuses it because compensations have run, offer a restart.
 * @param {View} view
 * @param {Task} task
 * @param {DialogState} state
 * @param {string} done
 * @param {DialogSpec} spec
 */
async function retryOrRestart(view, task, state, done, spec) {
  let refusal = '';
  /** @param {import('../components/dialog.js').Values} input */
  const act = (input) =>
    Promise.resolve(spec.act?.(input)).catch((error) => {
      if (!(error instanceof ApiError && error.status === 409 && /\brestart/.test(error.message)))
        throw error;
      refusal = error.message;
    });
  const appliesTo = isExhausted(task) ? (/** @type {string} */ status) => status === 'blocked' : canRetry;
  if ((await showCounted('retry', task, state, appliesTo, { ...spec, act, isOnce: true })) === null) return;
  if (refusal === '') {
    toast(done);
    void view.reload();
    return;
  }
  const body = [h('p', null, 'The retry was refused: ', withLinks(refusal), '.'), h('p', null, RESTART)];
  await confirmRestart(view, task, state, 'Restart instead?', body);
}

/** @param {View} view @param {Task} task @param {DialogState} state */
export function restart(view, task, state) {
  return confirmRestart(view, task, state, 'Restart this task?', h('p', null, RESTART));
}

/** @param {View} view @param {Task} task @param {DialogState} state */
export function restartWorkflow(view, task, state) {
  const text =
    'Failed and cancelled members lose their saved steps and run again. Completed ones keep their results.';
  return confirmRestart(view, task, state, 'Restart this workflow?', h('p', null, text));
}

/**
 * @param {View} view
 * @param {Task} task
 * @param {DialogState} state
 * @param {string} title
 * @param {import('../app/dom.js').Children} body
 */
async function confirmRestart(view, task, state, title, body) {
  const act = () => calls.restart(task.task_id);
  const spec = { title, confirm: 'Restart', isDanger: true, isOnce: true, test: 'restart-form', body, act };
  if ((await showCounted('retry', task, state, canRetry, spec)) === null) return;
  toast('Restarted');
  void view.reload();
}

/**
 * @param {View} view
 * @param {Task} task
 * @param {DialogState} state
 * @param {string[]} awaited the signals that the task is waiting for
 */
export async function sendSignal(view, task, state, awaited) {
  // One id per dialog, so that confirming again after a lost response sends no duplicate.
  const id = newId();
  const suggestions = awaited.map(escapeName);
  const values = await showDialogWhile(state, canCancel, {
    title: 'Send a signal',
    confirm: 'Send signal',
    fields: [
      { name: 'name', label: 'Name', required: true, value: suggestions[0] ?? '', suggestions },
      { name: 'value', label: 'Value', type: 'textarea', hint: 'JSON. Leave it empty to send None.' },
    ],
    act: (input) => {
      const json = input['value']?.trim() || 'null';
      if (!isJson(json)) {
        const literal = LITERALS.get(json.toLowerCase());
        const advice =
          literal === undefined ? 'Put text in double quotes' : `Write ${literal} instead of ${json}`;
        throw new Error(`The value is not valid JSON. ${advice}.`);
      }
      return calls.sendSignal(task.task_id, {
        name: unescapeName(input['name'] ?? ''),
        value_base64: toBase64(packJson(json)),
        signal_id: id,
      });
    },
  });
  if (values === null) return;
  toast('Signal sent');
  void view.reload();
}

/** @param {View} view @param {Task} task @param {DialogState} state */
export async function retry(view, task, state) {
  const run = task.run_id ? ' The run that it is part of resumes.' : '';
  await retryOrRestart(view, task, state, 'Requeued', {
    title: 'Retry this task?',
    confirm: 'Retry the task',
    body: h('p', null, `The task is requeued and its retry counters reset.${run}`),
    fields: [
      {
        name: 'max_retries',
        label: 'Max retries',
        type: 'number',
        min: 0,
        max: 1000,
        value: String(task.max_retries),
      },
    ],
    act: async (input) =>
      void (await calls.retry(task.task_id, input['max_retries'] ? Number(input['max_retries']) : null)),
  });
}

/** @param {Task} task */
export async function clone(task) {
  try {
    const like = await calls.task(task.task_id, { with_payload: true });
    await submitTask({ suggestions: { types: [task.task_type], queues: [task.queue] }, like });
  } catch (error) {
    toastError(error);
  }
}
