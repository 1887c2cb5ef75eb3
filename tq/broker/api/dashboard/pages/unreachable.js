/** @file The pages for a namespace that does not exist or that the caller does not reach. */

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

/** For a signed-in user who matches no rule. @type {typeof unreachable} */
export function noAccess(reason) {
  return {
    ...unreachable(reason),
    heading: 'No access',
    title: () => 'No access',
    draw: () => [
      h('h1', null, 'No access'),
      emptyState('You are signed in, but have no permissions here', `The broker says: ${reason}.`),
    ],
  };
}
