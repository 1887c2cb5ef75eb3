/** @file Retry and delete for dead letters: one, those of a message or a group, or all. */

import { h } from '../app/dom.js';
import { count, escapeName } from '../app/format.js';
import { icon } from '../components/icon.js';
import { actOnTasks } from './bulk_tasks.js';

/** @typedef {import('../app/schemas.js').DeadLetterGroupShown} DeadGroup */
/** @typedef {import('../app/schemas.js').GroupMessageShown} Message */
/** @typedef {import('../app/types.js').View} View */

/**
 * The messages of a group with their counts, or null if it has only one.
 * @param {DeadGroup} group
 * @param {(message: Message) => Node} show
 */
export function messageList({ messages = [], count: total }, show) {
  if (messages.length === 0) return null;
  const rest = messages.reduce((left, message) => left - message.count, total);
  return h(
    'ul',
    { class: 'messages', 'data-test': 'messages' },
    messages.map((message) =>
      h('li', { key: message.fingerprint }, h('b', null, count(message.count)), show(message)),
    ),
    rest > 0 ? h('li', { class: 'faint' }, h('b', null, count(rest)), 'with other messages') : null,
  );
}

/** @param {View} view @param {DeadGroup} group @param {Message} chosen the group, or one of its messages */
export function groupActions(view, group, chosen) {
  const { task_type, queue } = group;
  const text = (/** @type {Message} */ message) => h('span', { class: 'error' }, message.error);
  return actionButtons(view, () => ({
    ticked: null,
    filter: { status: 'dead_letter', task_type, queue, fingerprint: chosen.fingerprint },
    where: ` of ${escapeName(task_type)}`,
    details: (chosen === group ? messageList(group, text) : null) ?? h('p', null, text(chosen)),
  }));
}

/** @param {View} view @param {() => Omit<import('./bulk_tasks.js').Targets, 'noun'>} select runs on a click */
export function actionButtons(view, select, isAll = false) {
  /** @param {'retry'|'delete'} action @param {string} kind */
  const properties = (action, kind) => ({
    type: 'button',
    class: isAll ? kind || 'primary' : `small ${kind}`,
    'data-test': isAll ? `${action}-all` : action,
    onclick: async () =>
      actOnTasks(action, { ...select(), noun: 'dead letter', isByCause: true }, () => void view.reload()),
  });
  const all = isAll ? ' all' : '';
  return h(
    'span',
    { class: 'actions' },
    view.may('submit_tasks') ? h('button', properties('retry', ''), icon('retry'), `Retry${all}`) : null,
    view.may('admin') ? h('button', properties('delete', 'danger-quiet'), `Delete${all}`) : null,
  );
}
