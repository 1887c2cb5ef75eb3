/** @file The task page's section for a running task's stack. */

import { ApiError } from '../app/api.js';
import * as calls from '../app/calls.js';
import { h } from '../app/dom.js';
import { ago } from '../components/time.js';

/** @typedef {import('../app/schemas.js').TaskShown} Task */
/** @typedef {import('../app/types.js').View} View */
/**
 * The latest answer, which is a stack or the reason why there is none.
 * @typedef {{isAsking: boolean, answer: {text: string, isStack: boolean, at: string, token: number}|null}} StackState
 */

/** @returns {StackState} */
export const stackState = () => ({ isAsking: false, answer: null });

/** @param {View} view @param {Task} task @param {StackState} state */
export function stackSection(view, task, state) {
  const running = task.status === 'in_progress' ? task.attempts.at(-1) : undefined;
  if (running === undefined || running.ended_at !== null) return [];
  const answer = state.answer?.token === running.fencing_token ? state.answer : null;
  const onclick = () => void ask(view, task.task_id, running.fencing_token, state);
  return [
    h(
      'section',
      { class: 'task-stack', 'aria-labelledby': 'stack-title', key: 'stack' },
      h(
        'header',
        null,
        h('h2', { id: 'stack-title' }, 'Stack'),
        h(
          'button',
          { type: 'button', 'data-test': 'show-stack', 'aria-busy': String(state.isAsking), onclick },
          answer?.isStack ? 'Refresh stack' : 'Show stack',
        ),
        h('span', { class: 'faint', role: 'status' }, state.isAsking ? 'Asking the worker…' : hint(answer)),
      ),
      answer?.isStack ? h('pre', { tabindex: '0', 'data-test': 'stack' }, answer.text) : null,
      answer?.isStack === false
        ? h('p', { class: 'bad-text', role: 'alert', 'data-test': 'no-stack' }, answer.text)
        : null,
    ),
  ];
}

/** @param {StackState['answer']} answer */
const hint = (answer) => (answer?.isStack ? ['Taken ', ago(answer.at)] : 'The task keeps running.');

/** @param {View} view @param {string} id @param {number} token @param {StackState} state */
async function ask(view, id, token, state) {
  if (state.isAsking) return;
  state.isAsking = true;
  view.redraw();
  const at = new Date().toISOString();
  try {
    state.answer = { text: (await calls.stack(id)).stack, isStack: true, at, token };
  } catch (error) {
    if (!(error instanceof ApiError)) throw error;
    state.answer = { text: error.message, isStack: false, at, token };
  } finally {
    state.isAsking = false;
    if (!view.signal.aborted) view.redraw();
  }
}
