/** @file A button that acts without a dialog, once for each press. */

import { h } from '../app/dom.js';
import { toastError } from './toast.js';

/** The keys of the buttons that await a reply. @type {Set<string>} */
const waiting = new Set();

/**
 * It is disabled until the reply. It ignores the second click of a double click, by when it may do the opposite.
 * @param {import('../app/types.js').View} view
 * @param {{key: string, test: string, act: () => Promise<void>}} button key: unique in the dashboard
 * @param {...import('../app/dom.js').Children} label
 */
export function actionButton(view, { key, test, act }, ...label) {
  const onclick = async (/** @type {MouseEvent} */ event) => {
    if (event.detail > 1 || waiting.has(key)) return;
    waiting.add(key);
    view.redraw();
    await act().catch(toastError);
    await view.reload();
    waiting.delete(key);
    view.redraw();
  };
  const disabled = waiting.has(key) ? 'true' : null;
  // A disabled element would lose the focus.
  return h(
    'button',
    { type: 'button', class: 'small', 'aria-disabled': disabled, 'data-test': test, onclick },
    ...label,
  );
}
