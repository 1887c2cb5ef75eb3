/** @file The task page's section for the values that the task has published. */

import { ApiError } from '../app/api.js';
import * as calls from '../app/calls.js';
import { h } from '../app/dom.js';
import { escapeName } from '../app/format.js';
import { dataTable } from '../components/table.js';

/** @typedef {import('../app/schemas.js').ListedValue} Value */

/** @param {string} id @param {AbortSignal} signal @returns {Promise<Value[]>} */
export async function loadPublished(id, signal) {
  try {
    return (await calls.published(id, signal)).values;
  } catch (error) {
    // 501: the cluster is being upgraded. 404: the task has just been deleted.
    if (!(error instanceof ApiError) || ![404, 501].includes(error.status)) throw error;
    return [];
  }
}

/** @param {Value[]} values */
export function publishedSection(values) {
  if (values.length === 0) return null;
  return h(
    'section',
    { 'aria-labelledby': 'published-title', key: 'published' },
    h('h2', { id: 'published-title' }, 'Published values'),
    dataTable({
      name: 'published',
      caption: 'Published values, by name',
      rows: values,
      id: (value) => value.name,
      columns: [
        { title: 'Name', isHead: true, cell: (value) => escapeName(value.name) },
        { title: 'Value', grows: true, cell: ({ excerpt }) => h('code', { title: excerpt }, excerpt) },
      ],
    }),
  );
}
