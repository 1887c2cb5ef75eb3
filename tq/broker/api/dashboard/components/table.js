/** @file Scrollable tables with sortable headers and selectable rows. */

import { h } from '../app/dom.js';
import { icon } from './icon.js';

/** @typedef {import('../app/dom.js').Children} Children */

/**
 * @template R
 * @typedef {object} Column
 * @property {string} title
 * @property {(row: R) => Children} cell
 * @property {string} [sort] sort key, if sortable
 * @property {boolean} [number] right-aligned
 * @property {string} [unit] follows the value in a row that folds on a phone, where there are no titles. Such a
 *   row shows the column whatever its `minScreen`.
 * @property {'wide'|'wider'|'widest'|'huge'} [minScreen] smallest screen that shows it: tablet, laptop, desktop or
 *   large monitor
 * @property {boolean} [grows] fills the remaining width and truncates
 * @property {boolean} [isHead] row header
 * @property {boolean} [isOwnLine] in a row that folds
 * @property {boolean} [isHidden] left out
 * @property {boolean} [isSticky] stays visible when scrolling sideways
 */

/**
 * @typedef {object} Order by: a column's `sort`
 * @property {string} by
 * @property {boolean} isDown
 */

/**
 * @typedef {object} Selection
 * @property {Set<string>} ids
 * @property {() => void} changed
 */

/**
 * @template R
 * @typedef {object} Table
 * @property {string} name for tests, and the key of the table
 * @property {string} caption for screen readers only
 * @property {Column<R>[]} columns
 * @property {R[]} rows
 * @property {(row: R) => string} id
 * @property {Order} [order]
 * @property {(by: string) => void} [onOrder]
 * @property {Selection} [selection]
 * @property {(row: R) => string} [label] accessible name of the row's checkbox
 * @property {Children} [empty] shown instead of a table without rows
 * @property {(row: R) => string|null} [rowClass] class of a row
 */

/**
 * @template R
 * @param {Table<R>} table
 * @returns {HTMLElement}
 */
export function dataTable(table) {
  const columns = table.columns.filter((column) => !column.isHidden);
  if (table.rows.length === 0 && table.empty !== undefined) {
    return h('div', { class: 'empty', key: `${table.name}-empty` }, table.empty);
  }
  return h(
    'div',
    // It scrolls sideways on a phone, so the keyboard must reach it.
    { class: 'table', key: table.name, role: 'region', 'aria-label': table.caption, tabindex: '0' },
    h(
      'table',
      { 'data-test': table.name },
      h('caption', { class: 'unseen' }, table.caption),
      h(
        'thead',
        null,
        h(
          'tr',
          null,
          selectAll(table),
          columns.map((column) => header(table, column)),
        ),
      ),
      h(
        'tbody',
        null,
        table.rows.map((row) => line(table, columns, row)),
      ),
    ),
  );
}

/** @template R @param {Column<R>} column */
function classes(column) {
  return (
    [
      column.number ? 'number' : '',
      column.minScreen ?? '',
      column.grows ? 'grows' : '',
      column.isSticky ? 'sticks' : '',
      column.isOwnLine ? 'own-line' : '',
    ]
      .filter(Boolean)
      .join(' ') || null
  );
}

/** @template R @param {Table<R>} table @param {Column<R>} column */
function header(table, column) {
  const { order, onOrder } = table;
  if (column.sort === undefined || onOrder === undefined) {
    return h('th', { scope: 'col', class: classes(column) }, column.title);
  }
  const by = column.sort;
  const isSorted = order?.by === by;
  return h(
    'th',
    {
      scope: 'col',
      class: classes(column),
      'aria-sort': isSorted ? (order.isDown ? 'descending' : 'ascending') : 'none',
    },
    h(
      'button',
      { type: 'button', class: 'sort', onclick: () => onOrder(by) },
      column.title,
      isSorted ? icon(order.isDown ? 'down' : 'up') : null,
    ),
  );
}

/** @template R @param {Table<R>} table @param {Column<R>[]} columns @param {R} row */
function line(table, columns, row) {
  const id = table.id(row);
  return h(
    'tr',
    {
      key: id,
      'data-id': id,
      class: table.rowClass?.(row) ?? null,
      'aria-selected': table.selection?.ids.has(id) ? 'true' : null,
    },
    selectOne(table, row, id),
    columns.map((column) =>
      h(
        column.isHead ? 'th' : 'td',
        { class: classes(column), scope: column.isHead ? 'row' : null, 'data-unit': column.unit ?? null },
        column.cell(row),
      ),
    ),
  );
}

/** @template R @param {Table<R>} table */
function selectAll(table) {
  const { selection, rows } = table;
  if (selection === undefined) return null;
  const ids = rows.map(table.id);
  const chosen = ids.filter((id) => selection.ids.has(id)).length;
  return h(
    'th',
    { scope: 'col', class: 'select' },
    h('input', {
      type: 'checkbox',
      'aria-label': 'Select every row of this page',
      'data-test': 'select-page',
      checked: chosen > 0 && chosen === ids.length,
      indeterminate: chosen > 0 && chosen < ids.length,
      onchange: () => {
        for (const id of ids) chosen === ids.length ? selection.ids.delete(id) : selection.ids.add(id);
        selection.changed();
      },
    }),
  );
}

/** @template R @param {Table<R>} table @param {R} row @param {string} id */
function selectOne(table, row, id) {
  const { selection } = table;
  if (selection === undefined) return null;
  return h(
    'td',
    { class: 'select' },
    h('input', {
      type: 'checkbox',
      'aria-label': `Select ${table.label?.(row) ?? id}`,
      checked: selection.ids.has(id),
      onchange: () => {
        selection.ids.has(id) ? selection.ids.delete(id) : selection.ids.add(id);
        selection.changed();
      },
    }),
  );
}

/**
 * Parse a `sort` parameter; `-name` is descending.
 * @param {string|null} text @param {string} fallback
 * @returns {Order}
 */
export function orderOf(text, fallback) {
  const wanted = text || fallback;
  return { by: wanted.replace(/^-/, ''), isDown: wanted.startsWith('-') };
}

/** The valid `sort` values for these keys. @param {Record<string, unknown>} orders */
export function ordersOf(orders) {
  return Object.keys(orders).flatMap((by) => [`-${by}`, by]);
}

/**
 * The order after a header click: descending first, then ascending.
 * @param {Order} order @param {string} by
 */
export function nextOrder(order, by) {
  return order.by === by && order.isDown ? by : `-${by}`;
}

/**
 * Return a sorted copy. `values` maps each sort key to its accessor.
 * @template R
 * @param {R[]} rows
 * @param {Order} order
 * @param {Record<string, (row: R) => string|number>} values
 * @returns {R[]}
 */
export function sorted(rows, order, values) {
  const value = Object.hasOwn(values, order.by) ? values[order.by] : undefined;
  if (value === undefined) return rows;
  const sign = order.isDown ? -1 : 1;
  return [...rows].sort((left, right) => {
    const a = value(left);
    const b = value(right);
    return sign * (typeof a === 'string' ? a.localeCompare(String(b)) : a - Number(b));
  });
}
