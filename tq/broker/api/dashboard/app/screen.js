/**
 * @file Loads, renders and refreshes the current page.
 *
 * - Responses for an earlier page or query are discarded.
 * - An invalid URL parameter shows an error and loads nothing.
 * - A load error appears above the existing content, with a retry button.
 * - While a new query loads, the old content is frozen, so its buttons act on the rows shown.
 * - Pages that need a leader do not refresh until there is one.
 * - Renders are coalesced to one per frame.
 * - Refreshes are skipped while the stats show no change.
 * - The refresh interval is at least 20 times the last load time, to spare a slow broker.
 */

import { queryErrorNotice, validateQuery } from '../components/query_validation.js';
import { errorNotice, leaderlessNotice, loading } from '../components/notice.js';
import { isAbort } from './api.js';
import { h, patch } from './dom.js';
import { restorePosition } from './position.js';
import { may } from './session.js';
import { setTitle } from './namespace.js';
import { lacksLeader, healthKey } from './watch.js';

const BACKOFF_FACTOR = 20;
const BACKOFF_MS_MAX = 15_000;
/** Refresh interval while the stats are unchanged; they do not reflect every change. */
const IDLE_REFRESH_MS = 15_000;

/** @typedef {import('./types.js').Route} Route */
/** @typedef {import('./types.js').Page<any, any>} AnyPage */
/** @typedef {import('./types.js').View} View */

export class Screen {
  /**
   * @param {HTMLElement} main
   * @param {import('./live.js').SharedStore} store
   * @param {(address: string, options: {replace?: boolean}) => void} go
   */
  constructor(main, store, go) {
    this.main = main;
    this.store = store;
    this.go = go;
    /** @type {MountedPage|null} */
    this.shown = null;
    store.listen((now, before) => this.shown?.changed(now, before));
  }

  /**
   * @param {AnyPage} page
   * @param {Route} route
   * @param {{isNew: boolean, place: import('./position.js').Position|null}} options place: restored after rendering
   */
  show(page, route, { isNew, place }) {
    setTitle(page.title(route));
    this.main.setAttribute('aria-label', page.title(route));
    if (!isNew && this.shown !== null) {
      this.shown.follow(route);
      return;
    }
    const isFirst = this.shown === null;
    this.shown?.end();
    this.main.dataset['page'] = page.name;
    patch(this.main, loading());
    this.shown = new MountedPage(this, page, route, place);
    if (isFirst) return;
    scrollTo(0, 0);
    // Screen readers and the Tab key continue from here.
    this.main.focus({ preventScroll: true });
  }
}

class MountedPage {
  /**
   * @param {Screen} screen
   * @param {AnyPage} page
   * @param {Route} route
   * @param {import('./position.js').Position|null} place
   */
  constructor(screen, page, route, place) {
    this.screen = screen;
    this.page = page;
    this.route = route;
    this.place = place;
    /** @type {string[]} */
    this.errors = [];
    this.state = page.state();
    /** @type {{data: any}|null} */
    this.read = null;
    /** The loaded data matches the current URL. */
    this.isFresh = false;
    /** @type {unknown} */
    this.error = null;
    this.isLoading = false;
    this.readAt = 0;
    /** The page's `changeKey` at the last load. */
    this.version = '';
    this.tookMs = 0;
    this.frame = 0;
    this.leave = new AbortController();
    this.request = new AbortController();
    screen.main.setAttribute('aria-busy', 'true');
    this.close = page.open?.(this.view(this.leave.signal), this.state) ?? (() => undefined);
    void this.reload();
  }

  end() {
    this.leave.abort();
    this.request.abort();
    cancelAnimationFrame(this.frame);
    this.close();
  }

  /** Switch to another query on the same page. @param {Route} route */
  follow(route) {
    this.route = route;
    this.isFresh = false;
    this.screen.main.setAttribute('aria-busy', 'true');
    void this.reload();
  }

  /** @param {import('./types.js').Shared} now @param {import('./types.js').Shared} before */
  changed(now, before) {
    this.redraw();
    const isLeaderless = lacksLeader(now) && !this.page.needsNoLeader;
    const isRegained = lacksLeader(before) && now.health !== null && !lacksLeader(now);
    if (
      isRegained ||
      (this.page.needsNoLeader && now.health !== null && healthKey(now) !== healthKey(before))
    )
      return void this.reload();
    // A new tick means that the data may be stale.
    const ticked = now.tick !== before.tick && !isLeaderless;
    const { refreshMs } = this.page;
    const waitMs = typeof refreshMs === 'function' ? refreshMs(this.read?.data ?? null) : refreshMs;
    const backoffMs = Math.min(this.page.backoffMsMax ?? BACKOFF_MS_MAX, BACKOFF_FACTOR * this.tookMs);
    const hasChanged = this.page.changeKey === undefined || this.page.changeKey(now) !== this.version;
    const isDue =
      performance.now() - this.readAt >= Math.max(waitMs, backoffMs, hasChanged ? 0 : IDLE_REFRESH_MS);
    if (ticked && isDue && !this.isLoading && !document.hidden) void this.reload();
  }

  async reload() {
    this.request.abort();
    const request = (this.request = new AbortController());
    this.errors =
      this.page.parameters === undefined ? [] : validateQuery(this.route.query, this.page.parameters);
    this.isLoading = this.errors.length === 0;
    this.redraw();
    if (!this.isLoading) return;
    const began = performance.now();
    this.version = this.page.changeKey?.(this.screen.store.value) ?? '';
    try {
      const data = await this.page.load(this.view(request.signal), this.state);
      if (request.signal.aborted) return;
      this.read = { data };
      this.isFresh = true;
      this.error = null;
    } catch (error) {
      if (request.signal.aborted || isAbort(error)) return;
      this.error = error;
    } finally {
      if (this.request === request) {
        this.isLoading = false;
        this.readAt = performance.now();
        this.tookMs = this.readAt - began;
      }
    }
    this.redraw();
  }

  redraw() {
    if (this.frame !== 0 || this.leave.signal.aborted) return;
    this.frame = requestAnimationFrame(() => {
      this.frame = 0;
      this.draw();
    });
  }

  draw() {
    const again = () => void this.reload();
    const isLeaderless = lacksLeader(this.screen.store.value);
    const notice = this.error === null || isLeaderless ? [] : [errorNotice(this.error, again)];
    if (this.errors.length > 0) {
      this.put(this.invalidQueryView());
    } else if (this.isFresh && this.read !== null) {
      this.put([...notice, ...this.page.draw(this.view(this.leave.signal), this.read.data, this.state)]);
    } else if (isLeaderless && !this.page.needsNoLeader) {
      this.put(leaderlessNotice());
    } else if (this.error !== null) {
      this.put(notice);
    }
  }

  /** The content shown for invalid URL parameters. */
  invalidQueryView() {
    const view = this.view(this.leave.signal);
    const filters = this.page.filters?.(view) ?? null;
    return [
      h('h1', { key: 'head' }, this.page.heading),
      ...(filters === null ? [] : [filters]),
      queryErrorNotice(view, this.errors),
    ];
  }

  /** @param {Node[]} nodes */
  put(nodes) {
    patch(this.screen.main, nodes);
    this.screen.main.setAttribute('aria-busy', 'false');
    if (this.place !== null) restorePosition(this.place);
    this.place = null;
  }

  /** @param {AbortSignal} signal @returns {View} */
  view(signal) {
    const { store } = this.screen;
    return {
      route: this.route,
      shared: store.value,
      signal,
      redraw: () => this.redraw(),
      showMeanwhile: (nodes) => {
        if (!this.isFresh && !signal.aborted) this.put(nodes);
      },
      reload: () => this.reload(),
      setQuery: (changes, options) => this.setQuery(changes, options ?? {}),
      may: (permission) => may(store.value.me, permission),
    };
  }

  /** @param {Object<string, string|null>} changes @param {{replace?: boolean}} options */
  setQuery(changes, options) {
    const query = new URLSearchParams(this.route.query);
    for (const [name, value] of Object.entries(changes)) {
      if (value === null || value === '') query.delete(name);
      else query.set(name, value);
    }
    const text = query.toString();
    this.screen.go(text === '' ? this.route.path : `${this.route.path}?${text}`, options);
  }
}
