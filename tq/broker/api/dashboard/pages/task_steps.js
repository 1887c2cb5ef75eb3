/** @file A task's durable steps and signals, and what it is waiting for. */

import { h } from '../app/dom.js';
import { bytes, count, escapeName, statusLabel, truncate } from '../app/format.js';
import { msgpackText } from '../app/msgpack.js';
import { fromBase64 } from '../components/payload.js';
import { dataTable } from '../components/table.js';
import { ago } from '../components/time.js';
import { taskLink } from './links.js';

/** @typedef {import('../app/schemas.js').StepShown} Step */
/** @typedef {import('../app/schemas.js').StepList} StepList */

const DETAIL_CHARS_MAX = 200;
/** The badge style of each step status. */
const KINDS = { waiting: 'blocked', done: 'completed', failed: 'dead_letter', timed_out: 'expired' };

/**
 * @param {import('../app/types.js').View} view
 * @param {StepList} page
 * @param {number[]} offsets the start of each page after the first, up to the one shown
 */
export function stepsSection(view, page, offsets) {
  const { next_offset: next } = page;
  const offset = offsets.at(-1) ?? 0;
  /** @type {(label: string, disabled: boolean, turn: () => unknown) => HTMLElement} */
  const button = (label, disabled, turn) => {
    const onclick = () => {
      turn();
      void view.reload();
    };
    return h('button', { type: 'button', class: 'small', disabled, onclick }, label);
  };
  const range = `${count(offset + 1)}–${count(offset + page.steps.length)} of ${count(page.total)}`;
  return h(
    'section',
    { class: 'steps', 'aria-labelledby': 'steps-title', key: 'steps' },
    h('h2', { id: 'steps-title' }, 'Steps'),
    dataTable({
      name: 'steps',
      caption: 'Steps and signals, oldest first',
      rows: page.steps,
      id: (step) => `${step.kind}:${step.occurrence}:${step.name}`,
      columns: [
        { title: 'Step', isHead: true, cell: name },
        { title: 'Kind', cell: (step) => step.kind },
        { title: 'Status', cell: status },
        { title: 'When', minScreen: 'wide', cell: (step) => ago(step.ended_at ?? step.created_at) },
        { title: 'Detail', grows: true, cell: detail },
      ],
    }),
    next === null && offset === 0
      ? null
      : h(
          'div',
          { class: 'pager' },
          button('Previous', offset === 0, () => offsets.pop()),
          button('Next', next === null, () => next === null || offsets.includes(next) || offsets.push(next)),
          h('span', { class: 'faint' }, range),
        ),
  );
}

/** @param {Step} step */
function name(step) {
  return h('bdi', null, escapeName(step.name), step.occurrence > 1 ? ` #${step.occurrence}` : null);
}

/** @param {Step} step */
function status(step) {
  const [kind, label] = step.awaited ? [KINDS[step.status], statusLabel(step.status)] : ['pending', 'unread'];
  return h('span', { class: 'badge', 'data-kind': kind }, label);
}

/** @param {Step} step @returns {import('../app/dom.js').Children} */
function detail(step) {
  const child =
    step.child_id === null ? [] : [taskLink(step.child_id), step.status === 'waiting' ? '' : ' → '];
  if (step.error !== null) {
    const lastLine = step.error.trim().split('\n').at(-1) ?? '';
    return [...child, h('span', { class: 'bad-text' }, truncate(lastLine, DETAIL_CHARS_MAX))];
  }
  if (step.status === 'waiting') {
    if (step.due_at !== null) return [step.kind === 'sleep' ? 'ends ' : 'times out ', ago(step.due_at)];
    return step.kind === 'signal' ? 'no timeout' : child;
  }
  const text = step.value_base64 === null ? null : msgpackText(fromBase64(step.value_base64));
  if (text === null) return [...child, step.value_bytes ? bytes(step.value_bytes) : null];
  return [...child, h('code', { title: text }, truncate(text, DETAIL_CHARS_MAX))];
}
