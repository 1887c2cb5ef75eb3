/** @file The timings page's section for the profile of one task type. */

import { ApiError } from '../app/api.js';
import * as calls from '../app/calls.js';
import { h } from '../app/dom.js';
import { count, escapeName } from '../app/format.js';
import { emptyState, notice } from '../components/notice.js';
import { dataTable } from '../components/table.js';

/** @typedef {import('../app/schemas.js').ProfileShown} Profile */
/** @typedef {Profile['lines'][number]} Place */
/** @typedef {import('../app/types.js').View} View */
/**
 * The latest profile that was asked for. It has no answer while the workers are sampling.
 * @typedef {{type: string, answer: Profile|ApiError|null}|null} Asked
 * @typedef {{asked: Asked}} ProfileState
 */

const ROWS_MAX = 15;

/** @param {View} view @param {string} type @param {ProfileState} state */
export function profileButton(view, type, state) {
  const isBusy = state.asked?.answer === null;
  const onclick = () => void (isBusy || ask(view, type, state));
  const label = `Profile ${escapeName(type)}`;
  const attributes = { type: 'button', class: 'small', 'data-test': 'profile', 'aria-label': label };
  return h('button', { ...attributes, 'aria-disabled': isBusy ? 'true' : null, onclick }, 'Profile');
}

/** @param {ProfileState} state */
export function profileSection({ asked }) {
  if (asked === null) return [];
  const section = h(
    'section',
    { 'aria-labelledby': 'profile-title', 'data-test': 'profile-section', key: 'profile' },
    h('h2', { id: 'profile-title' }, `Where ${escapeName(asked.type)} spends its time`),
    ...body(asked.answer),
  );
  return [section];
}

/** @param {Profile|ApiError|null} answer */
function body(answer) {
  if (answer === null) return [h('p', { class: 'faint', role: 'status' }, 'Sampling its running tasks…')];
  if (answer instanceof ApiError) return [notice('bad', 'no-profile', answer.message)];
  const workers = `${count(answer.workers)} of ${count(answer.workers + answer.missing)} workers answered.`;
  return [
    h('p', { class: 'faint', role: 'status' }, workers),
    places('Line', answer.lines, answer.total, (place) => place.source || place.function),
    answer.total ? places('Function', answer.functions, answer.total, (place) => place.function) : null,
  ];
}

/** @param {string} title @param {Place[]} rows @param {number} total @param {(place: Place) => string} text */
function places(title, rows, total, text) {
  /** @param {Place} place */
  const where = ({ path, line }) => (line ? `${path}:${line}` : path);
  return dataTable({
    name: `profile-${title.toLowerCase()}s`,
    caption: `The share of each ${title.toLowerCase()}`,
    id: (place) => `${where(place)} ${place.function}`,
    rows: rows.slice(0, ROWS_MAX),
    empty: emptyState('No task was running', 'Profile the type while its tasks run.'),
    columns: [
      { title: 'Share', number: true, cell: (place) => `${Math.round((100 * place.amount) / total)}%` },
      { title, isHead: true, cell: (place) => h('code', null, escapeName(text(place))) },
      { title: 'File', cell: (place) => escapeName(where(place)) },
    ],
  });
}

/** @param {View} view @param {string} type @param {ProfileState} state */
async function ask(view, type, state) {
  /** @type {Asked} */
  const asked = { type, answer: null };
  state.asked = asked;
  view.redraw();
  try {
    asked.answer = await calls.profile(type);
  } catch (error) {
    if (!(error instanceof ApiError)) throw error;
    asked.answer = error;
  } finally {
    if (!view.signal.aborted) view.redraw();
  }
}
