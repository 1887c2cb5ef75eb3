/**
 * @file The search box. An id, or a part of one that names one task on the current page, opens that task.
 * Any other text goes to the search page, which also lists the tasks whose ids begin with it.
 */

import * as calls from './calls.js';
import { byId } from './dom.js';
import { unescapeName } from './format.js';

const UUID = /^[0-9a-f]{8}-?[0-9a-f]{4}-?[0-9a-f]{4}-?[0-9a-f]{4}-?[0-9a-f]{12}$/i;
/** An abbreviated id or a prefix. A type may look like hex, so a prefix needs a dash or a leading `01`. */
const PART = /^([0-9a-f-]*)(?:…|\.\.\.)([0-9a-f]+)$|^([0-9a-f]{8}-[0-9a-f-]*|01[0-9a-f]{6,})$/i;

/** @param {(address: string) => void} go */
export function setUpSearch(go) {
  const form = /** @type {HTMLFormElement} */ (byId('search'));
  const field = /** @type {HTMLInputElement} */ (form.elements.namedItem('q'));
  form.onsubmit = async (event) => {
    event.preventDefault();
    const text = field.value.trim();
    if (text === '') return;
    field.value = '';
    field.blur();
    const from = location.href;
    const id = await idOf(text.toLowerCase());
    if (location.href === from)
      go(id === null ? `/search?text=${encodeURIComponent(unescapeName(text))}` : `/tasks/${id}`);
  };
}

/** The id of the one task that a text names, or null. @param {string} text */
async function idOf(text) {
  // The task's page shows any other error.
  if (UUID.test(text))
    return calls.task(text, {}).then(
      () => text,
      (error) => (error.status === 404 ? null : text),
    );
  const part = PART.exec(text);
  if (part === null) return null;
  const [begin, end] = [part[1] ?? part[3] ?? '', part[2] ?? ''];
  const ids = [...document.querySelectorAll('main a.id')].map((link) => link.getAttribute('title') ?? '');
  const found = [...new Set(ids)].filter((id) => id.startsWith(begin) && id.endsWith(end));
  return found.length === 1 ? (found[0] ?? null) : null;
}
