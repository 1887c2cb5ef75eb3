/** @file The page for an unknown URL. */

import { h } from '../app/dom.js';
import { emptyState } from '../components/notice.js';

/** @type {import('../app/types.js').Page<null, null>} */
export const missing = {
  name: 'missing',
  heading: 'No such page',
  title: () => 'No such page',
  state: () => null,
  refreshMs: Infinity,
  load: async () => null,
  draw: ({ route }) => [
    h('h1', null, 'No such page'),
    emptyState(
      `There is nothing at ${route.path}`,
      h('a', { href: '/', 'data-link': true }, 'Go to the overview'),
    ),
  ],
};
