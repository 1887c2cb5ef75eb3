/** @file Links to tasks, types, queues and workers. */

import { h } from '../app/dom.js';
import { escapeName, firstLine } from '../app/format.js';
import { address } from '../app/router.js';

/** A type of this length fits in any column. */
const TYPE_CHARS_UNCUT = 16;
const ERROR_CHARS_MAX = 200;

/**
 * A link with an abbreviated id. Ids start with a timestamp, so the suffix is shown too.
 * @param {string} id
 */
export function taskLink(id) {
  return h(
    'a',
    { class: 'id', href: `/tasks/${id}`, 'data-link': true, title: id },
    h('span', { class: 'wide' }, id.slice(0, 8)),
    `…${id.slice(-6)}`,
  );
}

/** An error's first line, as a link to the task that had it. @param {string} id @param {string} error */
export function errorLink(id, error) {
  return h(
    'a',
    { class: 'error', href: `/tasks/${id}`, 'data-link': true, title: error },
    firstLine(error, ERROR_CHARS_MAX) || 'no error message',
  );
}

/** A link to the run that a task is part of, if any. @param {string|null} [id] @param {string} [type] */
export function runLink(id, type) {
  if (!id) return h('span', { class: 'faint' }, '–');
  if (!type) return taskLink(id);
  return h('a', { class: 'name', href: `/tasks/${id}`, 'data-link': true, title: id }, typeName(type));
}

const IDS = /([0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12})/;
const COMMANDS = /(`tq-admin [^`]*`)/;

/**
 * Turn the task ids in a string into links. A command stays whole, so that it can be copied.
 * @param {string} text @returns {(string|Node)[]}
 */
export function withLinks(text) {
  const linked = (/** @type {string} */ prose) =>
    prose.split(IDS).map((part, at) => (at % 2 === 1 ? taskLink(part) : part));
  return text.split(COMMANDS).flatMap((part, at) => (at % 2 === 1 ? [part] : linked(part)));
}

/**
 * A task type whose module is cut where there is little room, so that its function's name stays whole.
 * @param {string} type
 */
export function typeName(type) {
  const shown = escapeName(type);
  const at = shown.slice(0, -1).lastIndexOf('.') + 1;
  const module = at > 0 && shown.length > TYPE_CHARS_UNCUT ? shown.slice(0, at) : '';
  return h(
    'span',
    { class: 'type', title: shown },
    module && h('span', { class: 'module' }, h('bdi', { dir: 'ltr' }, module)),
    shown.slice(module.length),
  );
}

/** @param {string} type */
export function typeLink(type) {
  return h(
    'a',
    {
      class: 'name',
      href: address('/tasks', { task_type: type }),
      'data-link': true,
      title: escapeName(type),
    },
    typeName(type),
  );
}

/** @param {string} queue */
export function queueLink(queue) {
  return h(
    'a',
    { class: 'name', href: address('/tasks', { queue }), 'data-link': true, title: escapeName(queue) },
    escapeName(queue),
  );
}

/** @param {string|null} worker */
export function workerLink(worker) {
  if (worker === null || worker === '') return h('span', { class: 'faint' }, '–');
  return h(
    'a',
    {
      class: 'name worker-id',
      href: address('/workers', { worker }),
      'data-link': true,
      title: escapeName(worker),
    },
    h('bdi', { dir: 'ltr' }, escapeName(worker)),
  );
}

/** A link to a release's failures. @param {string|null} [release] @param {string} [text] */
export function releaseLink(release, text) {
  if (!release) return h('span', { class: 'faint' }, '–');
  const name = escapeName(release);
  const href = address('/workers', { release });
  return h('a', { class: text ? null : 'name', href, 'data-link': true, title: name }, text ?? name);
}

const NAMES_MAX = 4;

/**
 * The first few names, the others on hover.
 * @param {string[]} all
 * @param {(name: string) => Node|string} [show]
 */
export function names(all, show = escapeName) {
  const shown = all.map(escapeName);
  const rest = all.length - NAMES_MAX;
  return h(
    'span',
    { class: 'names', title: shown.join(', ') },
    all.slice(0, NAMES_MAX).flatMap((name, at) => [at === 0 ? null : ', ', show(name)]),
    rest > 0 ? ` and ${rest} more` : null,
  );
}
