/** @file The current namespace: its selector in the header, and its name in titles, dialogs and commands. */

import { ApiError } from './api.js';
import * as calls from './calls.js';
import { byId, h, patch } from './dom.js';
import { currentPath, inNamespace, NAMED } from './prefix.js';

const DEFAULT = 'default';

let current = NAMED;
/** @type {string[]} */
let reachable = [];

/** The namespace to mention. It is empty for `default` while the key reaches no other. */
export function shownNamespace() {
  return current === DEFAULT && reachable.length <= 1 ? '' : current;
}

/** The option that points a suggested command at this namespace, after a space; empty for `default`. */
export function addressOption() {
  return current === DEFAULT || current === '' ? '' : ` --broker-addr tq://HOST:PORT/${current}`;
}

let pageTitle = '';

/** @param {string} page */
export function setTitle(page) {
  pageTitle = page;
  document.title = [page, shownNamespace(), 'tq'].filter((part) => part !== '').join(' · ');
}

/** Show the caller's namespace, and the others that the key reaches. @param {import('./schemas.js').Me} me */
export function showNamespace(me) {
  current = me.namespace;
  draw();
  if (me.key_namespace === '*') void listOthers();
}

async function listOthers() {
  // It fails without a leader, on a backend without namespaces, and for a key that may not read.
  const listed = await calls.namespaces().catch(() => null);
  if (listed === null) return;
  reachable = listed.map((each) => each.name);
  draw();
}

function draw() {
  const place = byId('namespace');
  const label = h('span', { class: 'caption' }, 'Namespace');
  place.hidden = shownNamespace() === '';
  patch(place, reachable.length > 1 ? [h('label', null, label, selector())] : [label, h('b', null, current)]);
  setTitle(pageTitle);
}

function selector() {
  return h(
    'select',
    {
      'data-test': 'namespace-selector',
      onfocus: () => void listOthers(),
      onchange: (/** @type {Event} */ event) => {
        const select = /** @type {HTMLSelectElement} */ (event.target);
        const chosen = select.value;
        // Going back may restore this page as it is.
        select.value = current;
        // Task ids and filters belong to the old namespace, so only the section is kept.
        location.assign(inNamespace(chosen, `/${currentPath().split('/')[1]}`));
      },
    },
    reachable.map((name) => h('option', { key: name, value: name, selected: name === current }, name)),
  );
}

/** Whether `/me` failed because the namespace is missing or is not the key's. @param {unknown} error */
export function isUnreachable(error) {
  return error instanceof ApiError && [403, 404, 501].includes(error.status);
}
