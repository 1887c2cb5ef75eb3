/**
 * @file Saves the scroll position and focused link in the history entry, so that Back restores them.
 */

/**
 * @typedef {object} Position
 * @property {number} top how far the page was scrolled
 * @property {string|null} href of the focused link, if any
 * @property {string|null} row id of that link's table row
 */

/** @returns {Position} */
export function currentPosition() {
  const link = document.activeElement?.closest('main a');
  return {
    top: scrollY,
    href: link?.getAttribute('href') ?? null,
    row: link?.closest('tr')?.getAttribute('data-id') ?? null,
  };
}

/** Restore the scroll position, and the focus if the link still exists. @param {Position} place */
export function restorePosition({ top, href, row }) {
  scrollTo(0, top);
  const links = [...document.querySelectorAll('main a')].filter((link) => link.getAttribute('href') === href);
  const found =
    links.find((link) => (link.closest('tr')?.getAttribute('data-id') ?? null) === row) ?? links[0];
  if (found instanceof HTMLElement) found.focus({ preventScroll: true });
}
