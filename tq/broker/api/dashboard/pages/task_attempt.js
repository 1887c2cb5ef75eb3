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
  /** @type {(text: string, kind: string, test: string) => HTMLElement} */
  const block = (text, kind, test) =>
    memoized(
      'pre',
      { class: kind, tabindex: '0', 'data-test': test },
      `${attempt.fencing_token}-${text.length}`,
      () => text,
    );
  const summary = firstLine(headline(lines), HEADLINE_CHARS_MAX);
  const rest = summary === lines[0] ? lines.slice(1).join('\n').replace(/^\n+/, '') : error;
  const style = attempt.outcome === 'released' ? 'trace blameless' : 'trace';
  return h(
    'details',
    // The key replaces the element when another failure becomes the latest.
    { class: style, open: isOpen, key: `trace-${isOpen}` },
    h('summary', null, summary || 'Log'),
    rest === '' ? null : block(rest, 'error', 'error-text'),
    logs === '' ? null : [h('p', { class: 'faint' }, 'Last log lines'), block(logs, 'logs', 'logs')],
  );
}

/** The summary line of an error: the last line of a Python traceback. @param {string[]} lines */
function headline(lines) {
  return lines[0]?.startsWith('Traceback') ? (lines.at(-1) ?? '') : (lines[0] ?? '');
}
