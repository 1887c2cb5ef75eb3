/** @file A task's durable steps and signals, and what it is waiting for. */

import { h } from '../app/dom.js';
import { bytes, count, duration, escapeName, truncate } from '../app/format.js';
import { msgpackText } from '../app/msgpack.js';
import { fromBase64 } from '../components/payload.js';
import { dataTable } from '../components/table.js';
import { ago } from '../components/time.js';
import { taskLink } from './links.js';
import { ENDED } from './task_actions.js';

/** @typedef {import('../app/schemas.js').StepShown} Step */
/** @typedef {import('../app/schemas.js').StepList} StepList */

const DETAIL_CHARS_MAX = 200;
const ANSWER_NAME = /^answer [0-9a-f]{8}-[0-9a-f-]{27}$/;
/** The badge style of each label. */
const KINDS = {
  waiting: 'blocked',
  done: 'completed',
  failed: 'dead_letter',
  'timed out': 'expired',
  unread: 'pending',
  registered: 'scheduled',
  'not needed': 'cancelled',
  abandoned: 'cancelled',
  cancelled: 'cancelled',
  unanswered: 'blocked',
  replied: 'completed',
  rejected: 'failed',
  'no reply': 'cancelled',
};

/**
 * @param {import('../app/types.js').View} view
 * @param {string} taskStatus
 * @param {StepList} page
 * @param {number[]} offsets the start of each page after the first, up to the one shown
 */
export function stepsSection(view, taskStatus, page, offsets) {
  const isAnswerStep = answerStepTest(page);
  return h(
    'section',
    { class: 'steps', 'aria-labelledby': 'steps-title', key: 'steps' },
    h('h2', { id: 'steps-title' }, 'Steps'),
    dataTable({
      name: 'steps',
      caption: 'Steps and signals, oldest first',
      rows: page.steps.filter((step) => !isAnswerStep(step.name)),
      id: (step) => `${step.kind}:${step.occurrence}:${step.name}`,
      columns: [
        { title: 'Step', isHead: true, cell: name },
        { title: 'Kind', cell: (step) => step.kind },
        { title: 'Status', cell: (step) => stepBadge(label(step, taskStatus)) },
        { title: 'When', minScreen: 'wide', cell: (step) => ago(step.ended_at ?? step.created_at) },
        { title: 'Detail', grows: true, cell: (step) => detail(step, label(step, taskStatus)) },
      ],
    }),
    stepsPager(view, page, offsets),
  );
}

/** @param {import('../app/types.js').View} view @param {StepList} page @param {number[]} offsets */
export function stepsPager(view, page, offsets) {
  const { next_offset: next } = page;
  const offset = offsets.at(-1) ?? 0;
  if (next === null && offset === 0) return null;
  /** @type {(text: string, disabled: boolean, turn: () => unknown) => HTMLElement} */
  const button = (text, disabled, turn) => {
    const onclick = () => {
      turn();
      void view.reload();
    };
    return h('button', { type: 'button', class: 'small', disabled, onclick }, text);
  };
  const range = `${count(offset + 1)}–${count(offset + page.steps.length)} of ${count(page.total)} steps`;
  return h(
    'div',
    { class: 'pager' },
    button('Previous', offset === 0, () => offsets.pop()),
    button('Next', next === null, () => next === null || offsets.includes(next) || offsets.push(next)),
    h('span', { class: 'faint' }, range),
  );
}

/** @param {StepList} page */
export const hasAsks = (page) => page.steps.some((step) => step.answer);

/**
 * Return a test for the names of the steps that only record that a message was answered. As in tq-admin, a
 * name stays visible if it has a readable result or an error.
 * @param {StepList|null} page
 * @returns {(name: string|null) => boolean}
 */
export function answerStepTest(page) {
  if (page === null || !hasAsks(page)) return () => false;
  const names = new Set(page.steps.filter((step) => !isBlank(step)).map((step) => step.name));
  return (name) => name !== null && ANSWER_NAME.test(name) && !names.has(name);
}

/** @param {Step} step */
const isBlank = ({ error, value_decoded: decoded }) =>
  error === null && (decoded?.value === null || decoded?.format === 'encrypted');

/** @param {Step} step */
function name(step) {
  const signals = (step.signal === null ? step.signals : [step.signal]).map(escapeName).join(' or ');
  return h(
    'bdi',
    null,
    escapeName(step.name),
    step.occurrence > 1 ? ` #${step.occurrence}` : null,
    signals === '' ? null : ` (${truncate(signals, DETAIL_CHARS_MAX)})`,
  );
}

/** The same labels as in tq-admin. @param {Step} step @param {string} taskStatus @returns {keyof typeof KINDS} */
function label(step, taskStatus) {
  if (!step.awaited) return 'unread';
  if (step.cancelled) return 'cancelled';
  if (step.status !== 'waiting') return step.status === 'timed_out' ? 'timed out' : step.status;
  if (step.kind !== 'compensation') return ENDED.has(taskStatus) ? 'abandoned' : 'waiting';
  if (taskStatus === 'completed') return 'not needed';
  return ENDED.has(taskStatus) ? 'waiting' : 'registered';
}

/** @param {keyof typeof KINDS} text */
export function stepBadge(text) {
  return h('span', { class: 'badge', 'data-kind': KINDS[text] }, text);
}

/** @param {Step} step @param {keyof typeof KINDS} status @returns {import('../app/dom.js').Children} */
function detail(step, status) {
  if (status === 'registered') return 'runs if the task does not complete';
  if (status === 'not needed' || status === 'abandoned') return null;
  if (status === 'cancelled') return step.child_id === null ? null : taskLink(step.child_id);
  const isBare = step.kind === 'compensation' && step.error === null;
  const child =
    step.child_id === null ? [] : [taskLink(step.child_id), step.status === 'waiting' || isBare ? '' : ' → '];
  if (step.status === 'timed_out')
    return [...child, `after ${duration(Date.parse(step.due_at ?? '') - Date.parse(step.created_at ?? ''))}`];
  if (step.error !== null) {
    const lastLine = step.error.trim().split('\n').at(-1) ?? '';
    return h('span', null, child, h('span', { class: 'bad-text' }, truncate(lastLine, DETAIL_CHARS_MAX)));
  }
  if (step.status === 'waiting') {
    if (step.due_at !== null)
      return [...child, step.kind === 'sleep' ? 'ends ' : ' times out ', ago(step.due_at)];
    return step.kind === 'signal' ? 'no timeout' : child;
  }
  return [...child, value(step.value_base64) ?? (step.value_bytes ? bytes(step.value_bytes) : null)];
}

/** @param {string | null} base64 */
function value(base64) {
  const text = base64 === null ? null : msgpackText(fromBase64(base64));
  return text === null ? null : h('code', { title: text }, truncate(text, DETAIL_CHARS_MAX));
}
