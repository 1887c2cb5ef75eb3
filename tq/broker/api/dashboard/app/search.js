/**
 * @file The search box. The broker looks up full ids only, so partial ids match tasks on the current page.
 * Other text goes to the search page.
 */

import { toastError } from '../components/toast.js';
import { byId } from './dom.js';
import { unescapeName } from './format.js';

const UUID = /^[0-9a-f]{8}-?[0-9a-f]{4}-?[0-9a-f]{4}-?[0-9a-f]{4}-?[0-9a-f]{12}$/i;
/** An abbreviated id or a prefix. A type may look like hex, so a prefix needs a dash or a leading `01`. */
const PART = /^([0-9a-f-]*)(?:…|\.\.\.)([0-9a-f]+)$|^([0-9a-f]{8}-[0-9a-f-]*|01[0-9a-f]{6,})$/i;

/** @param {(address: string) => void} go */
export function setUpSearch(go) {
  const form = /** @type {HTMLFormElement} */ (byId('search'));
  const field = /** @type {HTMLInputElement} */ (form.elements.namedItem('q'));
  form.onsubmit = (event) => {
    event.preventDefault();
    const text = field.value.trim();
    if (text === '') return;
    const address = addressOf(text);
    if (address === null) {
      toastError(new Error('That looks like a partial task id. Enter all 36 characters.'));
      return;
    }
    field.value = '';
    field.blur();
    go(address);
  };
}

/** The URL for a search, or null if a partial id has no unique match on this page. @param {string} text */
function addressOf(text) {
  if (UUID.test(text)) return `/tasks/${text.toLowerCase()}`;
  const part = PART.exec(text.toLowerCase());
  if (part === null) return `/search?text=${encodeURIComponent(unescapeName(text))}`;
  const [begin, end] = [part[1] ?? part[3] ?? '', part[2] ?? ''];
  const ids = [...document.querySelectorAll('main a.id')].map((link) => link.getAttribute('title') ?? '');
  const found = [...new Set(ids)].filter((id) => id.startsWith(begin) && id.endsWith(end));
  return found.length === 1 ? `/tasks/${found[0]}` : null;
}
