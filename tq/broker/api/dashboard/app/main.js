/** @file Entry point: wires up the shell, router, event stream and API key prompt. */

import { guardBulk } from '../components/bulk.js';
import { startAges } from '../components/time.js';
import { toastError } from '../components/toast.js';
import { missing } from '../pages/missing.js';
import { noAccess, unreachable } from '../pages/unreachable.js';
import { setAskForKey, setAskToSignIn, setOnUnknownOutcome } from './api.js';
import * as calls from './calls.js';
import { byId } from './dom.js';
import { Live } from './live.js';
import { isUnreachable, showNamespace } from './namespace.js';
import { currentPath, NAMED, withPrefix } from './prefix.js';
import { Router } from './router.js';
import { Screen } from './screen.js';
import { setUpSearch } from './search.js';
import {
  askForKey,
  askToSignIn,
  drawShell,
  help,
  setUpSignOut,
  setUpTheme,
  revealCurrentLink,
} from './shell.js';
import { may, noteUser } from './session.js';
import { setUpShortcuts } from './shortcuts.js';
import { Store } from './store.js';
import { watchHealth } from './watch.js';

/** @typedef {import('./types.js').Shared} Shared */
/** @typedef {import('./router.js').PageLoader} PageLoader */
/** @typedef {{isNew: boolean, place: import('./position.js').Position|null}} NavigationOptions */

const STALE_MARK_MS = 1_000;

/** Page modules load lazily, to speed up the first render. */
const PAGES = /** @type {[RegExp, PageLoader][]} */ ([
  [/^\/$/, async () => (await import('../pages/overview.js')).overview],
  [/^\/tasks$/, async () => (await import('../pages/tasks.js')).tasks],
  [/^\/tasks\/([^/]+)$/, async () => (await import('../pages/task.js')).task],
  [/^\/search$/, async () => (await import('../pages/search.js')).search],
  [/^\/timings$/, async () => (await import('../pages/timings.js')).timings],
  [/^\/workers$/, async () => (await import('../pages/workers.js')).workers],
  [/^\/queues$/, async () => (await import('../pages/queues.js')).queues],
  [/^\/schedules$/, async () => (await import('../pages/schedules.js')).schedules],
  [/^\/limits$/, async () => (await import('../pages/limits.js')).limits],
  [/^\/parked$/, async () => (await import('../pages/parked.js')).parked],
  [/^\/dlq$/, async () => (await import('../pages/dlq.js')).dlq],
  [/^\/cluster$/, async () => (await import('../pages/cluster.js')).cluster],
]);
const LOCKED = async () => (await import('../pages/locked.js')).locked;
const MISSING = async () => missing;
/** Delay before prefetching the other pages. */
const FETCH_OTHERS_MS = 2_000;

function start() {
  /** @type {Store<Shared>} */
  const store = new Store(
    /** @type {Shared} */ ({
      me: null,
      unreachable: null,
      isRefused: false,
      stats: null,
      health: null,
      live: 'off',
      staleSinceMs: null,
      tick: 0,
    }),
  );
  const live = new Live(store);
  const screen = new Screen(byId('main'), store, (address, options) => router.go(address, options));
  const redrawShell = () => drawShell(store.value, currentPath());
  const showPage = pageLoader(screen, () => onceLive(store, () => location.reload()));
  const router = new Router(PAGES, MISSING, (find, route, options) => {
    redrawShell();
    revealCurrentLink();
    void showPage(obstacle(store.value) ?? find, route, options);
  });
  const go = (/** @type {string} */ address) => router.go(address);
  const remount = () => router.follow({ isNew: true });
  store.listen((now, before) => {
    noteUser(now.me);
    redrawShell();
    if (now.me !== null && now.me !== before.me) showNamespace(now.me);
    if (now.unreachable !== before.unreachable) remount();
    // The counts widen the links.
    if (before.stats === null && now.stats !== null) revealCurrentLink();
  });
  setInterval(() => store.value.live === 'stale' && redrawShell(), STALE_MARK_MS);
  setAskForKey(async (wasWrong) => {
    await askForKey(wasWrong);
    // The new key may have another name, other permissions and another namespace.
    if (store.value.me !== null) void signIn(store, live, remount).then(remount);
  });
  setOnUnknownOutcome(() => void screen.shown?.reload());
  setAskToSignIn(askToSignIn);
  setUpSearch(go);
  setUpTheme();
  setUpSignOut();
  setUpShortcuts({ go, help, reload: () => void screen.shown?.reload() });
  byId('brand').setAttribute('href', withPrefix('/'));
  byId('help').onclick = help;
  startAges();
  guardBulk();
  window.addEventListener('unhandledrejection', (event) => toastError(event.reason));
  router.follow();
  void watchHealth(store);
  void signIn(store, live, remount);
  setTimeout(() => requestIdleCallback(fetchOthers), FETCH_OTHERS_MS);
}

/** The page to show instead of any other, if there is one. @param {Shared} shared @returns {PageLoader|null} */
function obstacle({ me, unreachable: reason, isRefused }) {
  if (reason !== null) return async () => (isRefused ? noAccess : unreachable)(reason);
  return me !== null && !may(me, 'read_tasks') ? LOCKED : null;
}

/**
 * Return a function that loads a page's module and shows it. The latest navigation wins.
 * @param {Screen} screen
 * @param {() => void} tryLater schedules a reload, because browsers cache a failed import. Not called for the
 *   first page, which would fail again.
 * @returns {(find: PageLoader, route: import('./types.js').Route, options: NavigationOptions) => Promise<void>}
 */
function pageLoader(screen, tryLater) {
  let turn = 0;
  let isNew = false;
  return async (find, route, options) => {
    const mine = ++turn;
    isNew ||= options.isNew;
    const page = await find().catch(() => null);
    if (mine !== turn) return;
    if (page === null) {
      toastError(new Error('This page could not be loaded. It will reload when the broker responds.'));
      if (screen.shown !== null) tryLater();
      return;
    }
    screen.show(page, route, { isNew, place: options.place });
    isNew = false;
  };
}

/** Prefetch all pages, so that navigation works while the broker is down. */
function fetchOthers() {
  for (const [, find] of PAGES) find().catch(() => undefined);
}

/**
 * Identify the caller before opening the event stream, because only HTTP requests can prompt for a key.
 * @param {Store<Shared>} store
 * @param {Live} live
 * @param {() => void} remount
 */
async function signIn(store, live, remount) {
  const me = await calls.me().catch((error) => {
    // Unless the path names a namespace, only a user who matches no rule is denied.
    const isRefused = error.status === 403 && NAMED === '';
    if (isUnreachable(error)) store.set({ unreachable: error.message, isRefused });
    return null;
  });
  if (store.value.unreachable !== null) return;
  if (me === null) {
    // The broker is unreachable; try again when the stream connects.
    onceLive(store, () => calls.me().then((found) => store.set({ me: found }), toastError));
  } else {
    store.set({ me });
    if (!may(me, 'read_tasks')) {
      remount();
      return;
    }
  }
  live.connect();
}

/** Run `act` once, when the stream is next live. @param {Store<Shared>} store @param {() => void} act */
function onceLive(store, act) {
  const end = store.listen((now) => {
    if (now.live !== 'live') return;
    end();
    act();
  });
}

start();
