/** @file The warning about pending task types that no connected worker handles. */

import { h } from '../app/dom.js';
import { truncate, count, pluralize, escapeName } from '../app/format.js';
import { address } from '../app/router.js';

const SHOWN_MAX = 8;
const NAME_CHARS_MAX = 60;

/** @typedef {import('../app/schemas.js').QueueWithTypes} QueueWithTypes */
/** @typedef {import('../app/schemas.js').QueueShown & Partial<QueueWithTypes>} Queue stats have no task types */

/**
 * Return the warning, or null if every type has a worker. Counts are shown when available: `/queues` reports
 * them for each queue's largest types, but the event stream does not.
 * @param {Queue[]} queues
 * @returns {import('../app/dom.js').Child[]|null}
 */
export function unserved(queues) {
  const all = queues.flatMap((queue) => queue.unserved.map((type) => ({ queue, type })));
  if (all.length === 0) return null;
  const rest = all.length - SHOWN_MAX;
  return [
    'No connected worker serves ',
    all.length === 1 ? null : `${pluralize(all.length, 'type')} with pending tasks: `,
    ...all
      .slice(0, SHOWN_MAX)
      .flatMap(({ queue, type }, at) => [at === 0 ? null : '; ', ...one(queue, type)]),
    rest > 0 ? `; and ${count(rest)} more.` : '.',
  ];
}

/** Cut the module of a long type, not its function. @param {string} type */
function cutType(type) {
  const shown = escapeName(type);
  const ending = `…${shown.slice(1 - NAME_CHARS_MAX)}`;
  return shown.length > NAME_CHARS_MAX && ending.includes('.') ? ending : truncate(shown, NAME_CHARS_MAX);
}

/** @param {Queue} queue @param {string} type @returns {import('../app/dom.js').Child[]} */
function one(queue, type) {
  const href = address('/tasks', { status: 'pending', task_type: type, queue: queue.queue });
  const known = queue.task_types?.find((found) => found.task_type === type);
  const waiting = known === undefined ? '' : ` (${pluralize(known.pending, 'pending task')})`;
  return [
    h('a', { href, 'data-link': true, title: escapeName(type) }, cutType(type)),
    ' on queue ',
    h('bdi', { title: escapeName(queue.queue) }, truncate(escapeName(queue.queue), NAME_CHARS_MAX)),
    waiting,
  ];
}
