/** @file The page for a namespace that does not exist or that the key does not reach. */

import { h } from '../app/dom.js';
import { inNamespace, NAMED } from '../app/prefix.js';
import { emptyState } from '../components/notice.js';

/** @param {string} reason the broker's error @returns {import('../app/types.js').Page<null, null>} */
export function unreachable(reason) {
  const home = new URL(inNamespace('', '/'), location.href).href;
  return {
    name: 'unreachable',
    heading: 'Namespace unavailable',
    title: () => 'Namespace unavailable',
    state: () => null,
    refreshMs: Infinity,
    needsNoLeader: true,
    load: async () => null,
    draw: () => [
      h('h1', null, 'Namespace unavailable'),
      emptyState(
        'This namespace cannot be shown',
        `The broker says: ${reason}. `,
        NAMED === '' ? null : h('a', { href: home }, 'Open the overview without a namespace'),
      ),
    ],
  };
}
