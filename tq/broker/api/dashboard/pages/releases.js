/** @file Failure rates per release. */

import { h } from '../app/dom.js';
import { count, pluralize } from '../app/format.js';
import { dataTable } from '../components/table.js';
import { ago } from '../components/time.js';
import { errorRate } from './error_rate.js';
import { releaseLink } from './links.js';

/** @typedef {import('../app/schemas.js').ReleaseList} Releases */
/** @typedef {import('../app/schemas.js').ReleaseShown} Release */

/**
 * A section for the newest releases, if any worker has named one.
 * @param {Releases|null} found
 * @param {{parked_count?: number, exhausted_count?: number}|null} stats
 * @param {string} window such as `last hour`
 * @param {number} [rowsMax] a suspect release is shown even beyond it
 */
export function releaseSection(found, stats, window, rowsMax = Infinity) {
  if (found === null || found.releases.length === 0) return h('span', { key: 'no-releases', hidden: true });
  return h(
    'section',
    { 'aria-labelledby': 'releases-title', key: 'releases' },
    h('h2', { id: 'releases-title' }, `Releases, ${window}`),
    dataTable({
      name: 'releases',
      caption: 'Failure rates by release',
      id: (row) => row.release,
      rows: found.releases.filter((row, at) => at < rowsMax || row.is_suspect),
      rowClass: (row) => (row.is_suspect ? 'suspect' : null),
      empty: h('span'),
      columns: COLUMNS,
    }),
    parkedNote((stats?.parked_count ?? 0) + (stats?.exhausted_count ?? 0)),
  );
}

/** @param {number} parked */
function parkedNote(parked) {
  if (parked === 0) return null;
  return h(
    'p',
    { class: 'faint', 'data-test': 'releases-parked' },
    'A release can park tasks without failing them. ',
    h('a', { href: '/parked', 'data-link': true }, `See which release parked ${pluralize(parked, 'task')}`),
    '.',
  );
}

/** @type {import('../components/table.js').Column<Release>[]} */
const COLUMNS = [
  { title: 'Release', isHead: true, cell: (row) => releaseLink(row.release) },
  { title: 'Error rate', number: true, cell: (row) => errorRate(row.error_rate) },
  { title: 'Failed', number: true, cell: (row) => count(row.failed) },
  { title: 'Completed', number: true, minScreen: 'wide', cell: (row) => count(row.completed) },
  { title: 'Workers', number: true, cell: (row) => count(row.workers) },
  { title: 'First seen', minScreen: 'wide', cell: (row) => ago(row.first_seen) },
  { title: 'Last seen', minScreen: 'wide', cell: (row) => (row.workers > 0 ? 'now' : ago(row.last_seen)) },
];
