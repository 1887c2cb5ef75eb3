/** @file Client-side routing with the History API. */

import { currentPosition } from './position.js';
import { currentPath, withPrefix } from './prefix.js';

/** @typedef {import('./types.js').Route} Route */
/** @typedef {import('./position.js').Position} Position */
/** @typedef {() => Promise<import('./types.js').Page<any, any>>} PageLoader fetches a page's module */

export class Router {
  /**
   * @param {[RegExp, PageLoader][]} table the first match wins
   * @param {PageLoader} missing used when nothing matches
   * @param {(find: PageLoader, route: Route, options: {isNew: boolean, place: Position|null}) => void} show isNew: the
   *   path changed, not only the query; place: the position to restore
   */
  constructor(table, missing, show) {
    this.table = table;
    this.missing = missing;
    this.show = show;
    this.shownPath = '';
    this.shownQuery = '';
    window.addEventListener('popstate', (event) => {
      // The page that was left must not stay in view while the other one loads.
      const isNew = location.search === this.shownQuery ? {} : { isNew: true };
      this.follow({ ...isNew, place: event.state?.place ?? null });
    });
    document.addEventListener('click', (event) => this.clicked(event));
  }

  /**
   * Show the page for the current URL.
   * @param {{isNew?: boolean, place?: Position|null}} [options] isNew: force a remount
   */
  follow(options = {}) {
    const { find, route } = this.resolve(currentPath(), new URLSearchParams(location.search));
    const isNew = options.isNew ?? route.path !== this.shownPath;
    this.shownPath = route.path;
    this.shownQuery = location.search;
    this.show(find, route, { isNew, place: options.place ?? null });
  }

  /** @param {string} address @param {{replace?: boolean}} [options] replace: overwrite the history entry */
  go(address, options = {}) {
    const url = new URL(withPrefix(address), location.href);
    if (options.replace ?? url.href === location.href) history.replaceState(null, '', url);
    else {
      history.replaceState({ place: currentPosition() }, '');
      history.pushState(null, '', url);
    }
    this.follow();
  }

  /** @param {string} given @param {URLSearchParams} query @returns {{find: PageLoader, route: Route}} */
  resolve(given, query) {
    const path = given.length > 1 ? given.replace(/\/+$/, '') : given;
    for (const [pattern, find] of this.table) {
      const match = pattern.exec(path);
      if (match !== null) {
        return { find, route: { path, params: match.slice(1).map(decoded), query } };
      }
    }
    return { find: this.missing, route: { path, params: [], query } };
  }

  /** @param {MouseEvent} event */
  clicked(event) {
    const link = event.target instanceof Element ? event.target.closest('a') : null;
    if (link === null || event.defaultPrevented || event.button !== 0) return;
    if (event.metaKey || event.ctrlKey || event.shiftKey || event.altKey) return;
    if (link.target !== '' || link.hasAttribute('download') || link.origin !== location.origin) return;
    const url = new URL(link.href);
    if (url.pathname === location.pathname && url.hash !== '') return;
    if (!link.hasAttribute('data-link')) return;
    event.preventDefault();
    this.go(link.href);
  }
}

/** @param {string|undefined} part */
function decoded(part) {
  try {
    return decodeURIComponent(part ?? '');
  } catch {
    return part ?? '';
  }
}

/**
 * Build a URL, omitting null and empty parameters.
 * @param {string} path
 * @param {Object<string, string|null|undefined>} query
 */
export function address(path, query) {
  const search = new URLSearchParams();
  for (const [name, value] of Object.entries(query)) {
    if (value !== null && value !== undefined && value !== '') search.set(name, value);
  }
  const text = search.toString();
  return text === '' ? path : `${path}?${text}`;
}
