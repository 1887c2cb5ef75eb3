/** @file Shows the fraction of tasks or attempts that failed. */

import { h } from '../app/dom.js';

/** @param {number} rate */
export function percent(rate) {
  return rate > 0 && rate < 0.001 ? '< 0.1%' : `${(rate * 100).toFixed(1)}%`;
}

/** @param {number|null} [rate] null if no attempt has ended */
export function errorRate(rate = null) {
  return rate === null ? '–' : h('span', { class: rate > 0 ? 'error' : 'faint' }, percent(rate));
}
