/** @file The latest failed attempts, whatever the age of their tasks. */

import { count } from '../app/format.js';
import { badge, outcomeBadge } from '../components/badge.js';
import { emptyState } from '../components/notice.js';
import { dataTable } from '../components/table.js';
import { ago } from '../components/time.js';
import { errorLink, queueLink, releaseLink, taskLink, typeLink, workerLink } from './links.js';

/** @typedef {import('../app/schemas.js').FailureShown} Failure */
/** @typedef {Failure & {times: number}} Repeated the latest of several failures that are alike */

/** Ids and numbers, which vary between occurrences of one error. Three digits may be an HTTP status. */
const VALUES = /[0-9a-f]{8}-[0-9a-f-]{27}|\d{4,}|\d+\.\d+/g;

/**
 * Fold repeats into one row, so that a frequent error does not bury the others.
 * @param {Failure[]} failures newest first
 */
function foldRepeats(failures) {
  /** @type {Map<string, Repeated>} */
  const rows = new Map();
  for (const failure of failures) {
    const { task_type: type, queue, outcome, release, error } = failure;
    const key = JSON.stringify([type, queue, outcome, release, error?.replace(VALUES, '')]);
    const row = rows.get(key) ?? { ...failure, times: 0 };
    row.times += 1;
    rows.set(key, row);
  }
  return [...rows.values()];
}

/** @param {Failure[]} failures */
export function failureTable(failures) {
  const rows = foldRepeats(failures);
  return dataTable(
    /** @type {import('../components/table.js').Table<Repeated>} */ ({
      name: 'failures',
      caption: 'The latest failed attempts',
      id: (row) => `${row.task_id}-${row.attempt}-${row.at}`,
      rows,
      rowClass: () => 'folds',
      empty: emptyState('No failures', 'Failed attempts appear here.'),
      columns: [
        { title: 'Last seen', cell: (row) => ago(row.at) },
        { title: 'Type', cell: (row) => typeLink(row.task_type) },
        { title: 'Outcome', cell: (row) => outcomeBadge(row.outcome) },
        { title: 'Error', grows: true, cell: (row) => errorLink(row.task_id, row.error ?? '') },
        {
          title: 'Times',
          number: true,
          isHidden: rows.length === failures.length,
          cell: (row) => `${count(row.times)}×`,
        },
        {
          title: 'Release',
          minScreen: 'wide',
          isHidden: !failures.some((row) => row.release),
          cell: (row) => releaseLink(row.release),
        },
        { title: 'Attempt', number: true, minScreen: 'huge', cell: (row) => row.attempt },
        { title: 'Next status', minScreen: 'huge', cell: (row) => badge(row.status) },
        { title: 'Queue', minScreen: 'huge', cell: (row) => queueLink(row.queue) },
        { title: 'Worker', cell: (row) => workerLink(row.worker_id) },
        { title: 'Task', isHead: true, cell: (row) => taskLink(row.task_id) },
      ],
    }),
  );
}
