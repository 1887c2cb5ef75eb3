/** @file The values that a task emits, and its progress, followed while it runs. */

import { ApiError } from '../app/api.js';
import * as calls from '../app/calls.js';
import { h } from '../app/dom.js';
import { count, truncate } from '../app/format.js';
import { offloadedText } from '../app/msgpack.js';

/** @typedef {import('../app/schemas.js').StreamItem} Item */
/** @typedef {import('../app/schemas.js').TaskShown} Task */
/**
 * @typedef {object} Output
 * @property {{id: number, kind: 'text'|'data'|'marker', text: string}[]} shown the latest items
 * @property {number} after the number of the last item that was read
 * @property {Task['progress']} progress
 * @property {boolean} isSupported
 */

const POLL_MS = 400;
const ITEMS_MAX = 2_000;
const ITEM_CHARS_MAX = 10_000;
const CHARS_MAX = 200_000;
/** After this many pages in a row, the values are large, so only the last few are read. */
const PAGES_MAX = 10;

/** @returns {Output} */
export const newOutput = () => ({ shown: [], after: 0, progress: null, isSupported: true });

/**
 * Read the new items, and keep doing so while the task runs. The next load of the page takes over.
 * @param {import('../app/types.js').View} view
 * @param {Task} task
 * @param {Output} output
 */
export async function followOutput(view, task, output) {
  output.progress = task.progress;
  try {
    for (let pages = 1; output.isSupported && !view.signal.aborted; pages += 1) {
      const page = await calls.emitted(task.task_id, output.after, view.signal);
      add(output, page.items);
      output.progress = page.progress;
      view.redraw();
      if (output.after < page.total) {
        output.after = Math.max(output.after, page.total - (pages < PAGES_MAX ? ITEMS_MAX : PAGES_MAX));
        continue;
      }
      if (page.status !== 'in_progress' || document.hidden) return;
      await new Promise((resolve) => setTimeout(resolve, POLL_MS));
      pages = 0;
    }
  } catch (error) {
    // The page's own requests report every other error.
    if (error instanceof ApiError && error.status === 501) output.isSupported = false;
  }
}

/** @param {Output} output @param {Item[]} items */
function add(output, items) {
  const [first, last] = [items[0], items.at(-1)];
  if (first === undefined || last === undefined) return;
  const follows = output.shown.at(-1)?.id === first.id - 1;
  const shown = [...(follows ? output.shown : []), ...items.map(describe)].slice(-ITEMS_MAX);
  let chars = 0;
  const excess = shown.findLastIndex((item) => (chars += item.text.length) > CHARS_MAX);
  output.shown = shown.slice(excess + 1);
  output.after = last.id;
}

/** @param {Item & {data: any}} item @returns {Output['shown'][number]} */
function describe({ id, type, data }) {
  if (type === 'restarted') return { id, kind: 'marker', text: `Attempt ${data.attempt} starts again` };
  if (type === 'binary' && data.offloaded) return { id, kind: 'data', text: offloadedText(data.bytes) };
  if (type === 'binary') {
    const text = data.encrypted ? `Encrypted with the key ${data.key_id}` : 'Too large to show';
    return { id, kind: 'marker', text };
  }
  const isText = typeof data === 'string';
  const text = truncate(isText ? data : JSON.stringify(data), ITEM_CHARS_MAX);
  return { id, kind: isText ? 'text' : 'data', text };
}

/** Strings run together, as tokens do. Any other value has its own line. @param {Output} output */
export function outputSection({ shown }) {
  const first = shown[0];
  if (first === undefined) return null;
  // An encrypted stream would repeat one line.
  const items = shown.filter((item, at) => item.kind !== 'marker' || item.text !== shown[at - 1]?.text);
  return h(
    'section',
    { class: 'output', 'aria-labelledby': 'output-title', key: 'output' },
    h('h2', { id: 'output-title' }, 'Output'),
    first.id > 1 &&
      h(
        'p',
        { class: 'faint', key: 'skipped' },
        `Earlier items (${count(first.id - 1)}) are not shown. `,
        h('code', null, 'tq-admin stream'),
        ' prints them all.',
      ),
    h(
      'pre',
      { tabindex: '0', 'data-test': 'output', key: 'items' },
      h(
        'span',
        null,
        items.map((item) => h('span', { 'data-item': item.kind, key: item.id }, item.text)),
      ),
    ),
  );
}
