/** @file Says why a worker is held. */

import { h } from '../app/dom.js';
import { escapeName } from '../app/format.js';

/** @param {import('../app/schemas.js').HeldWorkerShown} worker */
export function heldWorker({ worker_id: id, task_types: types, error }) {
  return [
    'Worker ',
    h('a', { href: `/workers?worker=${encodeURIComponent(id)}`, 'data-link': true }, escapeName(id)),
    ` is held, because it fails ${types.map(escapeName).join(', ')}, which other workers do not: `,
    h('code', null, escapeName(error)),
    '. Repair or restart it.',
  ];
}
