/** @file The frame around every page: navigation, connection status, theme, API key prompt and help. */

import { icon } from '../components/icon.js';
import { showDialog } from '../components/dialog.js';
import { byId, h, patch } from './dom.js';
import { compactCount, duration, rootCauses } from './format.js';
import { forgetKey, key, may, setKey } from './session.js';
import { SHORTCUTS } from './shortcuts.js';
import { lacksLeader } from './watch.js';

/** @typedef {import('./types.js').Shared} Shared */

const LINKS = /** @type {const} */ ([
  ['/', 'overview', 'Overview'],
  ['/tasks', 'tasks', 'Tasks'],
  ['/search', 'search', 'Search'],
  ['/timings', 'timings', 'Timings'],
  ['/workers', 'workers', 'Workers'],
  ['/queues', 'queues', 'Queues'],
  ['/schedules', 'schedules', 'Schedules'],
  ['/limits', 'limits', 'Limits'],
  ['/parked', 'parked', 'Parked'],
  ['/dlq', 'dlq', 'Dead letters'],
  ['/cluster', 'cluster', 'Cluster'],
]);

const INDICATORS = /** @type {Record<import('./types.js').LiveState, [string, string]>} */ ({
  off: ['Off', 'Not connected'],
  connecting: ['Connecting', 'Connecting to the broker'],
  live: ['Live', 'Receiving live updates'],
  polling: ['Polling', 'Live updates are unavailable; polling every few seconds'],
  stale: ['Stale', 'The data is out of date; reconnecting'],
});

const LEADERLESS = ['No leader', 'This node is up, but the cluster has no leader'];

/** Render the navigation and status indicators. @param {Shared} shared @param {string} path */
export function drawShell(shared, path) {
  // Every page needs read permission.
  const isLocked = shared.me !== null && !may(shared.me, 'read_tasks');
  const showsParked =
    Boolean(shared.stats?.parked_count || shared.stats?.exhausted_count) || path === '/parked';
  const links =
    isLocked || shared.unreachable !== null
      ? []
      : LINKS.filter(([, name]) => showsParked || name !== 'parked');
  patch(byId('nav'), [
    h(
      'ul',
      null,
      links.map((link) => navLink(link, shared, path)),
    ),
  ]);
  const isLeaderless = lacksLeader(shared);
  const [word, more] = isLeaderless ? LEADERLESS : INDICATORS[shared.live];
  document.body.dataset['live'] = isLeaderless ? 'leaderless' : shared.live;
  patch(byId('live'), [h('i', null), h('span', { title: more }, word)]);
  patch(byId('banner'), isLeaderless ? leaderlessBanner(shared) : staleBanner(shared));
  const user = shared.me?.user ?? '';
  Object.assign(byId('user'), { hidden: user === '', textContent: user, title: `Signed in as ${user}` });
  byId('forget').hidden =
    user !== '' || !((shared.me?.keys_on || shared.unreachable !== null) && key() !== '');
  byId('who').textContent =
    shared.me === null
      ? ''
      : `${shared.me.node_id} · ${shared.me.version}${shared.me.keys_on ? ` · ${shared.me.name}` : ''}`;
}

/** Scroll the current link into view; the navigation overflows on phones. */
export function revealCurrentLink() {
  byId('nav').querySelector('[aria-current=page]')?.scrollIntoView({ block: 'nearest', inline: 'center' });
}

/** @param {typeof LINKS[number]} link @param {Shared} shared @param {string} path */
function navLink([href, name, text], shared, path) {
  const isHere = href === '/' ? path === '/' : path === href || path.startsWith(`${href}/`);
  const beside = countBeside(name, shared);
  return h(
    'li',
    null,
    h(
      'a',
      { href, 'data-link': true, 'aria-current': isHere ? 'page' : null },
      icon(name),
      h('span', null, text),
      beside === null
        ? null
        : h(
            'b',
            { class: name === 'dlq' || name === 'parked' ? 'count bad' : 'count', 'aria-hidden': 'true' },
            beside,
          ),
    ),
  );
}

/** @param {string} name @param {Shared} shared */
function countBeside(name, { stats }) {
  if (stats === null) return null;
  if (name === 'tasks') return compactCount(stats.pending_count + stats.in_progress_count);
  if (name === 'workers') return compactCount(stats.worker_count);
  if (name === 'queues') return compactCount(stats.queues.length);
  const parked = (stats.parked_count ?? 0) + (stats.exhausted_count ?? 0);
  if (name === 'parked') return parked ? compactCount(parked) : null;
  return name === 'dlq' && rootCauses(stats) > 0 ? compactCount(rootCauses(stats)) : null;
}

/** @param {Shared} shared */
function staleBanner({ live, staleSinceMs, health }) {
  if (live !== 'stale' || staleSinceMs === null) return [];
  const ms = Date.now() - staleSinceMs;
  const age = ms < 2000 ? 'out of date' : `${duration(Math.floor(ms / 1000) * 1000)} old`;
  const what =
    health === null
      ? 'Lost the connection to the broker.'
      : 'The broker is up but is not sending statistics.';
  return banner('stale', `${what} The data shown is ${age}; reconnecting.`);
}

/** @param {Shared} shared */
function leaderlessBanner({ me }) {
  return banner(
    'leaderless',
    `${me === null ? 'This node' : `Node ${me.node_id}`} is up, but there is no leader. Tasks cannot be submitted or dispatched without a quorum. The data shown may be out of date.`,
  );
}

/** @param {string} test @param {string} text */
function banner(test, text) {
  return [h('p', { class: 'stale', key: test, 'data-test': test }, icon('alert'), text)];
}

/** Set up the button that overrides the system theme. */
export function setUpTheme() {
  const root = document.documentElement;
  byId('theme').onclick = () => {
    const system = matchMedia('(prefers-color-scheme: dark)').matches ? 'dark' : 'light';
    const next = (root.dataset['theme'] ?? system) === 'dark' ? 'light' : 'dark';
    if (next === system) {
      delete root.dataset['theme'];
      localStorage.removeItem('tq.theme');
    } else {
      root.dataset['theme'] = next;
      localStorage.setItem('tq.theme', next);
    }
  };
}

/** Prompt for an API key; resolves once one is entered. @param {boolean} wasWrong */
export async function askForKey(wasWrong) {
  await showDialog({
    title: 'API key required',
    test: 'key',
    isRequired: true,
    confirm: 'Continue',
    body: h(
      'p',
      null,
      wasWrong ? 'That API key is not valid. ' : '',
      'The key is stored in this tab only, until you close it.',
    ),
    fields: [{ name: 'key', label: 'API key', type: 'password', required: true }],
    act: async (values) => {
      const text = (values['key'] ?? '').trim();
      // Browsers refuse to send most other characters in a header.
      if (!/^[ -~]+$/.test(text))
        throw new Error(
          'That key is malformed: it has a curly quote, an invisible character or the like. Copy it again.',
        );
      setKey(text);
    },
  });
}

/** Offer to load the page again, which the proxy answers with its sign-in. */
export function askToSignIn() {
  if (document.querySelector('dialog[data-test="sign-in"]') !== null) return;
  void showDialog({
    title: 'Your sign-in has expired',
    test: 'sign-in',
    isRequired: true,
    confirm: 'Sign in again',
    body: h('p', null, 'You will return to this page.'),
    act: async () => location.reload(),
  });
}

export function setUpSignOut() {
  byId('forget').onclick = () => {
    forgetKey();
    location.reload();
  };
}

/** Show the keyboard shortcuts. */
export function help() {
  void showDialog({
    title: 'Keyboard shortcuts',
    test: 'help-dialog',
    confirm: 'Close',
    isRequired: false,
    body: h(
      'dl',
      { class: 'shortcuts' },
      SHORTCUTS.map(([keys, text]) => [
        h(
          'dt',
          null,
          keys.split(' ').map((one) => h('kbd', null, one)),
        ),
        h('dd', null, text),
      ]).flat(),
    ),
  });
}
