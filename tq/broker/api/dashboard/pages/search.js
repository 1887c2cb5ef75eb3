/** @file Search page. The broker scans in short steps; this page repeats them and shows matches as they come. */

import { isAbort, isUnsupported } from '../app/api.js';
import * as calls from '../app/calls.js';
import { h } from '../app/dom.js';
import { count, escapeName, escapeText, pluralize } from '../app/format.js';
import { address } from '../app/router.js';
import { emptyState, errorNotice, notice } from '../components/notice.js';
import { oneOf, validName, validTime } from '../components/query_validation.js';
import { SEARCH_FILTERS, searchFilterBar, STATUSES } from './filters.js';
import { taskTable } from './task_table.js';

/** @typedef {import('../app/types.js').View} View */

/** Matches to find, and time to scan, before the page asks whether to go on. */
const ROUND_TASKS = 50;
const ROUND_MS = 30_000;

/**
 * @typedef {object} Scan
 * @property {Record<string, string>} filter
 * @property {import('../app/schemas.js').TaskShown[]} tasks
 * @property {Map<string, import('../app/schemas.js').SearchMatchShown|undefined>} matches by task id
 * @property {number} scanned
 * @property {string|null} cursor where to continue; null once the scan is complete
 * @property {AbortSignal} signal aborted when the query changes or the page is left
 * @property {AbortController|null} round set while the scan runs
 * @property {unknown} error
 */

/** @type {import('../app/types.js').Page<Scan, null>} */
export const search = {
  name: 'search',
  heading: 'Search',
  parameters: {
    text: validName,
    task_type: validName,
    argument: validName,
    metadata: validName,
    key: validName,
    status: oneOf(STATUSES),
    queue: validName,
    since: validTime,
    until: validTime,
  },
  filters: searchFilterBar,
  title: ({ query }) => ['Search', escapeName(query.get('text') ?? '')].filter(Boolean).join(' · '),
  state: () => null,
  refreshMs: Infinity,
  load,
  draw,
};

/** Start the scan without waiting, so that the filters stay usable. @param {View} view */
async function load(view) {
  const filter = Object.fromEntries(SEARCH_FILTERS.map((name) => [name, view.route.query.get(name) ?? '']));
  /** @type {Scan} */
  const scan = {
    filter,
    tasks: [],
    matches: new Map(),
    scanned: 0,
    cursor: '',
    signal: view.signal,
    round: null,
    error: null,
  };
  void runRound(view, scan);
  return scan;
}

/** @param {View} view @param {Scan} scan */
async function runRound(view, scan) {
  scan.round = new AbortController();
  scan.error = null;
  const signal = AbortSignal.any([scan.signal, scan.round.signal]);
  const wanted = scan.tasks.length + ROUND_TASKS;
  const deadline = performance.now() + ROUND_MS;
  try {
    while (scan.cursor !== null && scan.tasks.length < wanted && performance.now() < deadline) {
      view.redraw();
      const limit = wanted - scan.tasks.length;
      const page = await calls.searchTasks({ ...scan.filter, limit, cursor: scan.cursor }, signal);
      signal.throwIfAborted();
      scan.tasks.push(...page.tasks);
      page.tasks.forEach((task, at) => scan.matches.set(task.task_id, page.matches?.[at]));
      scan.scanned += page.scanned;
      scan.cursor = page.next_cursor;
    }
  } catch (error) {
    if (!signal.aborted && !isAbort(error)) scan.error = error;
  }
  scan.round = null;
  view.redraw();
}

/** @param {View} view @param {Scan} scan */
function draw(view, scan) {
  const title = h('h1', null, 'Search');
  const { text } = scan.filter;
  if (isUnsupported(scan.error))
    return [h('header', { class: 'page-head', key: 'head' }, title), unsupported(scan)];
  return [
    h('header', { class: 'page-head', key: 'head' }, title),
    searchFilterBar(view),
    scan.error === null
      ? h('span', { key: 'no-error' })
      : errorNotice(scan.error, () => void runRound(view, scan)),
    taskTable({
      name: 'found',
      caption: 'Matching tasks',
      rows: scan.tasks,
      without: ['Priority', 'Updated', ...(text ? ['Reason', 'Worker'] : [])],
      more: text
        ? [{ title: 'Match', grows: true, cell: (task) => match(scan.matches.get(task.task_id), text) }]
        : [],
      empty:
        scan.cursor === null
          ? emptyState('No task matches', 'Remove a filter or shorten the text.')
          : emptyState('No match yet', 'A type, status, queue or time range makes the scan shorter.'),
    }),
    progress(view, scan),
  ];
}

/**
 * Where the text was found, with the text highlighted.
 * @param {import('../app/schemas.js').SearchMatchShown|undefined} found
 * @param {string} text
 */
function match(found, text) {
  if (found === undefined) return '';
  const excerpt = escapeText(found.excerpt);
  const parts = excerpt.split(new RegExp(`(${text.replace(/[^\w\s]/g, '\\$&')})`, 'i'));
  return h(
    'span',
    { class: 'match', title: excerpt, 'data-test': 'match' },
    h('span', { class: 'faint' }, `${found.field}${found.attempt ? ` of attempt ${found.attempt}` : ''}: `),
    parts.map((part, at) => (at % 2 === 1 ? h('mark', null, part) : part)),
  );
}

/** @param {View} view @param {Scan} scan */
function progress(view, scan) {
  const { round } = scan;
  const stage = scan.cursor === null ? 'complete' : round === null ? 'paused' : 'searching';
  const onclick = () => (scan.round === null ? void runRound(view, scan) : scan.round.abort());
  return h(
    'div',
    { class: 'pager', key: 'progress' },
    stage === 'complete'
      ? null
      : h('button', { type: 'button', 'data-test': 'continue', onclick }, round ? 'Stop' : 'Continue'),
    h(
      'span',
      { class: 'faint', role: 'status', 'data-test': 'progress' },
      `${pluralize(scan.tasks.length, 'match', 'matches')} in ${count(scan.scanned)} scanned · ${stage}`,
    ),
  );
}

/** @param {Scan} scan */
function unsupported({ filter }) {
  const type = filter['task_type'] || filter['text'];
  const href = address('/tasks', { task_type: type, status: filter['status'], queue: filter['queue'] });
  return notice(
    'info',
    'unsupported',
    'This broker cannot search tasks. ',
    h('a', { href, 'data-link': true }, type ? `List the tasks of type ${escapeName(type)}` : 'List tasks'),
  );
}
