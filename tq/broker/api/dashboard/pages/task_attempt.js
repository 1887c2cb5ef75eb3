/** @file What an attempt left behind: its error with the traceback or stack, and its last log lines. */

import { h, memoized } from '../app/dom.js';
import { firstLine } from '../app/format.js';

const HEADLINE_CHARS_MAX = 300;

/**
 * @param {import('../app/schemas.js').AttemptShown} attempt
 * @param {boolean} isOpen whether to show it all without a click
 * @returns {HTMLElement|null}
 */
export function attemptDetails(attempt, isOpen) {
  const error = attempt.error ?? '';
  const logs = attempt.logs ?? '';
  if (error === '' && logs === '') return null;
  const lines = error.trim().split('\n');
  if (lines.length === 1 && logs === '')
    return h('pre', { class: 'error', 'data-test': 'error-text' }, error);
  /** @type {(text: string, style: string, test: string) => HTMLElement} */
  const block = (text, style, test) =>
    memoized(
      'pre',
      { class: style, tabindex: '0', 'data-test': test },
      `${attempt.fencing_token}-${text.length}`,
      () => text,
    );
  return h(
    'details',
    // The key replaces the element when another failure becomes the latest.
    { class: 'trace', open: isOpen, key: `trace-${isOpen}` },
    h('summary', null, firstLine(headline(lines), HEADLINE_CHARS_MAX) || 'Log'),
    error === '' ? null : block(error, 'error', 'error-text'),
    logs === '' ? null : [h('p', { class: 'faint' }, 'Last log lines'), block(logs, 'logs', 'logs')],
  );
}

/** The summary line of an error: the last line of a Python traceback. @param {string[]} lines */
function headline(lines) {
  return lines[0]?.startsWith('Traceback') ? (lines.at(-1) ?? '') : (lines[0] ?? '');
}
