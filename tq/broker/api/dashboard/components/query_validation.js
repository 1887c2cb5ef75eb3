/**
 * @file Validates URL parameters. Ignoring an invalid filter would list every task under the bulk action
 * buttons, so the page shows an error instead.
 */

import { h } from '../app/dom.js';
import { escapeName } from '../app/format.js';
import { notice } from './notice.js';

const NAME_CHARS_MAX = 255;
const SHOWN_CHARS_MAX = 60;
const CONTROLS = /[\x00-\x1f\x7f-\x9f]/;

/** @typedef {import('../app/types.js').View} View */
/** @typedef {(value: string) => string|null} Check returns an error message, or null if valid */

/** Validate a task type or queue name. @type {Check} */
export function validName(value) {
  if (value.length > NAME_CHARS_MAX) return `is longer than ${NAME_CHARS_MAX} characters`;
  return CONTROLS.test(value) ? 'contains control characters' : null;
}

/** @type {Check} */
export function validTime(value) {
  return /^\d{4}-.*Z$/.test(value) && Date.parse(value) > 0
    ? null
    : 'is not a UTC time such as 2030-01-31T08:00Z';
}

/** @param {readonly string[]} values @returns {Check} */
export function oneOf(values) {
  return (value) => (values.includes(value) ? null : `must be one of ${values.join(', ')}`);
}

/** @param {RegExp} pattern @param {string} what @returns {Check} */
export function matching(pattern, what) {
  return (value) => (pattern.test(value) ? null : `is not a valid ${what}`);
}

/**
 * Return a message for each invalid parameter.
 * @param {URLSearchParams} query
 * @param {Record<string, Check>} known
 */
export function validateQuery(query, known) {
  return [...new Set(query.keys())].flatMap((name) => {
    const values = query.getAll(name);
    const check = Object.hasOwn(known, name) ? known[name] : undefined;
    if (check === undefined)
      return [`${quoted(name)} is not a known parameter; ${list(Object.keys(known))}.`];
    if (values.length > 1) return [`${name} is given ${values.length} times; only one value is allowed.`];
    const value = values[0] ?? '';
    const error = value === '' ? null : check(value);
    return error === null ? [] : [`${name} ${quoted(value)} ${error}.`];
  });
}

/** @param {string[]} names */
function list(names) {
  return names.length === 0 ? 'this page takes none' : `use ${names.join(', ')}`;
}

/** The errors, with a button that clears the query. @param {View} view @param {string[]} errors */
export function queryErrorNotice(view, errors) {
  const names = [...view.route.query.keys()];
  const clear = () => view.setQuery(Object.fromEntries(names.map((name) => [name, null])));
  return notice(
    'bad',
    'asked',
    `Invalid URL: ${errors.join(' ')} `,
    h('button', { type: 'button', class: 'link', 'data-test': 'clear-asked', onclick: clear }, 'Clear'),
  );
}

/** @param {string} text */
function quoted(text) {
  return `\u201c${escapeName(text.length > SHOWN_CHARS_MAX ? `${text.slice(0, SHOWN_CHARS_MAX)}\u2026` : text)}\u201d`;
}
