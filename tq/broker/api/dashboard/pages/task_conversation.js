/** @file The messages of a task that has been asked, each beside its whole answer. */

import * as calls from '../app/calls.js';
import { h } from '../app/dom.js';
import { escapeName, escapeText } from '../app/format.js';
import { msgpackText } from '../app/msgpack.js';
import { fromBase64 } from '../components/payload.js';
import { ago } from '../components/time.js';
import { hasAsks, stepBadge, stepsPager } from './task_steps.js';

/** @typedef {import('../app/schemas.js').StepShown} Step */
/** @typedef {import('../app/schemas.js').StepList} StepList */
/** @typedef {import('../app/types.js').View} View */
/** @typedef {Map<string, Step>} WholeMessages Those that were read again with their large values. */

/** The largest value that a message or an answer can have in the broker. */
const VALUE_BYTES_MAX = 1024 * 1024;
/** The requests for large values in one refresh. The next refresh goes on. */
const READS_MAX = 8;

/** @param {Step} step */
const isMessage = (step) => step.kind === 'signal' && (step.status === 'done' || step.answer !== null);

/** Changes when the message is received or answered. @param {Step} step */
const keyOf = (step) =>
  JSON.stringify([step.name, step.occurrence, step.awaited, step.ended_at, step.answer?.status]);

/** Whether a list of steps may have left out one of its values. @param {Step} step */
function lacksValue({ value_base64: value, value_bytes: length, answer }) {
  const lacksAnswer = answer?.status !== 'unanswered' && answer?.value_base64 === null && !answer.reason;
  return lacksAnswer || (value === null && Boolean(length));
}

/**
 * Read the large messages and answers of a page, once each.
 * @param {string} id
 * @param {StepList} page
 * @param {number} offset of the page
 * @param {WholeMessages} whole mutated here
 * @param {AbortSignal} signal
 */
export async function loadWholeMessages(id, page, offset, whole, signal) {
  const wanted = new Set(hasAsks(page) ? page.steps.filter(isMessage).filter(lacksValue).map(keyOf) : []);
  for (const key of whole.keys()) if (!wanted.has(key)) whole.delete(key);
  let reads = 0;
  for (const [at, key] of page.steps.map(keyOf).entries()) {
    if (!wanted.has(key) || whole.has(key)) continue;
    if (++reads > READS_MAX) return;
    const { steps } = await calls.steps(
      id,
      { offset: offset + at, value_bytes_max: VALUE_BYTES_MAX },
      signal,
    );
    for (const step of steps.filter(isMessage)) if (wanted.has(keyOf(step))) whole.set(keyOf(step), step);
  }
}

/**
 * @param {View} view
 * @param {StepList|null} page
 * @param {number[]} offsets as for `stepsSection`
 * @param {WholeMessages} whole
 */
export function conversationSection(view, page, offsets, whole) {
  if (page === null || !hasAsks(page)) return [];
  const exchanges = page.steps.filter(isMessage).map((step) => exchange(step, whole.get(keyOf(step))));
  return [
    h(
      'section',
      { class: 'conversation', 'aria-labelledby': 'conversation-title', key: 'conversation' },
      h('h2', { id: 'conversation-title' }, 'Conversation'),
      h('ol', { 'data-test': 'conversation' }, exchanges),
      stepsPager(view, page, offsets),
    ),
  ];
}

/** @param {Step} listed @param {Step|undefined} whole */
function exchange(listed, whole) {
  const step = whole ?? listed;
  return h(
    'li',
    { key: keyOf(step) },
    h(
      'div',
      { class: 'message', 'data-test': 'message' },
      h(
        'p',
        { class: 'heading' },
        h('strong', null, h('bdi', null, escapeName(step.signal ?? step.name))),
        h('span', { class: 'faint' }, ago(step.ended_at ?? step.created_at)),
        step.awaited ? null : stepBadge('unread'),
        !whole && lacksValue(listed) ? h('span', { class: 'faint' }, 'Loading…') : null,
      ),
      content(step.value_base64),
    ),
    answer(step),
  );
}

/** @param {Step} step */
function answer({ answer: given }) {
  if (!given) return h('p', { class: 'faint' }, 'Sent as a signal, so nobody waits for an answer.');
  return h(
    'div',
    { class: 'answer', 'data-test': 'answer' },
    h('p', { class: 'heading' }, stepBadge(given.status === 'no_reply' ? 'no reply' : given.status)),
    given.reason ? prose(given.reason) : content(given.value_base64),
  );
}

/** Show a string as text, and any other value as code. @param {string|null} base64 */
function content(base64) {
  if (!base64) return null;
  const text = msgpackText(fromBase64(base64));
  if (text === null) return h('p', { class: 'faint' }, 'The value is not msgpack.');
  if (text.startsWith('"')) return prose(JSON.parse(text));
  return text === 'null' ? null : h('p', { class: 'content' }, h('code', null, escapeText(text)));
}

/** @param {string} text */
const prose = (text) => h('p', { class: 'content', dir: 'auto' }, escapeText(text));
