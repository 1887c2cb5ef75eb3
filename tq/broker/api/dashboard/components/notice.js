/** @file Error, warning, empty and loading states. */

import { ApiError } from '../app/api.js';
import { h } from '../app/dom.js';
import { icon } from './icon.js';

/** @typedef {import('../app/dom.js').Children} Children */

/** @param {unknown} error @param {() => void} again @returns {HTMLElement} */
export function errorNotice(error, again) {
  return h(
    'div',
    { class: 'notice bad', role: 'alert', key: 'error', 'data-test': 'error' },
    icon('alert'),
    h('p', null, errorMessage(error)),
    h('button', { type: 'button', class: 'small', onclick: again }, 'Try again'),
  );
}

/** A user-facing message for an error. @param {unknown} error */
export function errorMessage(error) {
  if (!(error instanceof ApiError))
    return error instanceof Error ? error.message : `Something went wrong in this page: ${error}`;
  if (error.status === 403) return `Permission denied: ${error.message}.`;
  if (error.outcome === 'unknown')
    return `${error.message} The outcome is unknown: the request may have been applied.`;
  return error.message;
}

/**
 * A highlighted message.
 * @param {'bad'|'warn'|'info'} kind
 * @param {string} key
 * @param {...Children} content
 */
export function notice(kind, key, ...content) {
  return h(
    'div',
    { class: `notice ${kind}`, key, 'data-test': `notice-${key}` },
    icon(kind === 'info' ? 'info' : 'alert'),
    h('p', null, ...content),
  );
}

/** @param {string} title @param {...Children} more */
export function emptyState(title, ...more) {
  return h(
    'div',
    { class: 'nothing', 'data-test': 'nothing' },
    h('strong', null, title),
    h('p', null, ...more),
  );
}

/** Placeholder for a page that needs a leader. */
export function leaderlessNotice() {
  return [
    h(
      'div',
      { class: 'nothing', key: 'leaderless', 'data-test': 'unreadable' },
      h('strong', null, 'Unavailable while there is no leader'),
      h(
        'p',
        null,
        'This page will load when the cluster has a quorum again. ',
        h('a', { href: '/cluster', 'data-link': true }, 'View cluster'),
      ),
    ),
  ];
}

/** Skeleton shown until the first response. */
export function loading() {
  return [
    h(
      'div',
      { class: 'loading', key: 'loading', 'aria-hidden': 'true' },
      h('i', { class: 'a' }),
      h('i', { class: 'b' }),
      h('i', { class: 'c' }),
    ),
    h('p', { class: 'unseen', key: 'loading-text' }, 'Loading'),
  ];
}
