/**
 * @file Bar and area charts, with marks for events. The SVG stretches to fit, so labels are HTML. The pointer and arrow keys
 * select a step.
 */

import { h, s } from '../app/dom.js';
import { compactCount, count } from '../app/format.js';

const WIDTH = 600;
const HEIGHT = 140;
const GAP = 1.5;
const FACTORS = [1, 1.5, 2, 3, 4, 5, 6, 8, 10];
const time = new Intl.DateTimeFormat(undefined, { hour: '2-digit', minute: '2-digit' });
const dayAndTime = new Intl.DateTimeFormat(undefined, {
  weekday: 'short',
  hour: '2-digit',
  minute: '2-digit',
});
const day = new Intl.DateTimeFormat(undefined, { month: 'short', day: 'numeric' });
const HOUR_MS = 3_600_000;
/** The latest marks that are named below the chart. */
const MARKS_NAMED_MAX = 3;

/** @typedef {{label: string, kind: string, points: import('../app/types.js').Points}} Layer */

/**
 * @typedef {object} Chart
 * @property {string} name
 * @property {string} title
 * @property {string} last label of the final step
 * @property {'bars'|'area'|'ranges'} shape `ranges` are bars whose layers all start at zero
 * @property {Layer[]} layers the first is at the bottom
 * @property {Layer[]} [lines] drawn above them, not stacked
 * @property {{atMs: number, label: string}[]} marks oldest first
 * @property {(value: number) => string} [format] for values that are not counts
 * @property {number} startMs
 * @property {number} stepMs
 * @property {{at: number|null}} cursor the selected step; mutated by the chart
 * @property {() => void} redraw
 */

/** @param {Chart} chart @returns {HTMLElement} */
export function chart(chart) {
  const steps = chart.layers[0]?.points.length ?? 0;
  const layers = chart.shape === 'ranges' ? differences(chart.layers) : chart.layers;
  const totals = Array.from({ length: steps }, (_, at) =>
    layers.reduce((sum, layer) => sum + (layer.points[at] ?? 0), 0),
  );
  const lines = (chart.lines ?? []).flatMap((line) => line.points.map((value) => value ?? 0));
  const top = ceiling(Math.max(0, ...totals, ...lines));
  const shown = chart.cursor.at ?? steps - 1;
  return h(
    'figure',
    { class: 'chart', key: chart.name },
    h('figcaption', null, h('h2', null, chart.title), legend(chart, shown)),
    h(
      'div',
      { class: 'plot' },
      h('span', { class: 'top', 'aria-hidden': 'true' }, (chart.format ?? compactCount)(top)),
      picture(chart, layers, totals, top, shown),
    ),
    h(
      'div',
      { class: 'axis', 'aria-hidden': 'true' },
      axis(chart, steps).map((label) => h('span', null, label)),
    ),
    markList(chart, steps),
  );
}

/** What each layer adds to the one below it. @param {Layer[]} layers */
function differences(layers) {
  return layers.map((layer, place) => ({
    ...layer,
    points: layer.points.map((value, at) => value && value - (layers[place - 1]?.points[at] ?? 0)),
  }));
}

/** The marks in view, each with its place in steps. @param {Chart} chart @param {number} steps */
function placedMarks({ marks, startMs, stepMs }, steps) {
  return marks
    .filter((mark) => mark.atMs >= startMs)
    .map((mark) => ({ ...mark, at: Math.min((mark.atMs - startMs) / stepMs, steps - 0.01) }));
}

/** Name the marks of the selected step, or else the latest. @param {Chart} chart @param {number} steps */
function markList(chart, steps) {
  const all = placedMarks(chart, steps);
  if (all.length === 0) return null;
  const selected = all.filter((mark) => Math.floor(mark.at) === chart.cursor.at);
  const items = (selected.length > 0 ? selected : all)
    .slice(-MARKS_NAMED_MAX)
    .map((mark) =>
      h('li', null, h('i', { 'aria-hidden': 'true' }), `${when(chart, mark.atMs)} ${mark.label}`),
    );
  return h('ul', { class: 'marks', 'data-test': `marks-${chart.name}` }, items);
}

/** @param {Chart} chart @param {number} ms */
function when(chart, ms) {
  return (chart.stepMs > 60_000 ? dayAndTime : time).format(ms);
}

/** @param {Chart} chart @param {Layer[]} layers @param {number[]} totals @param {number} top @param {number} shown */
function picture(chart, layers, totals, top, shown) {
  const steps = totals.length;
  const width = WIDTH / Math.max(1, steps);
  const shapes = chart.shape === 'area' ? areas(chart, width, top) : bars(layers, width, top);
  return s(
    'svg',
    {
      viewBox: `0 0 ${WIDTH} ${HEIGHT}`,
      preserveAspectRatio: 'none',
      role: 'img',
      tabindex: '0',
      'aria-label': `${chart.title}: ${ariaLabel(chart, shown)}. Arrow keys move through time.`,
      'data-test': `chart-${chart.name}`,
      'data-value': totals[steps - 1] ?? 0,
      onpointermove: (/** @type {PointerEvent} */ event) => point(chart, event, steps),
      onpointerleave: () => move(chart, null),
      onblur: () => move(chart, null),
      onkeydown: (/** @type {KeyboardEvent} */ event) => step(chart, event, steps),
    },
    [0.5, 1].map((part) =>
      s('line', {
        class: 'grid',
        x1: 0,
        x2: WIDTH,
        y1: HEIGHT * (1 - part) + 0.5,
        y2: HEIGHT * (1 - part) + 0.5,
      }),
    ),
    chart.cursor.at === null
      ? null
      : s('rect', { class: 'cursor', x: shown * width, y: 0, width, height: HEIGHT }),
    shapes,
    (chart.lines ?? []).map((line) => lineOf(line, width, top)),
    placedMarks(chart, steps).map(({ at }) =>
      s('line', { class: 'mark', x1: at * width, x2: at * width, y1: 0, y2: HEIGHT }),
    ),
  );
}

/** @param {Layer[]} layers @param {number} width @param {number} top */
function bars(layers, width, top) {
  const steps = layers[0]?.points.length ?? 0;
  const heights = Array.from({ length: steps }, () => 0);
  return layers.map((layer) =>
    s(
      'g',
      { class: `layer ${layer.kind}` },
      layer.points.map((value, at) => {
        if (value === null) return null;
        const height = (value / top) * HEIGHT;
        const below = heights[at] ?? 0;
        heights[at] = below + height;
        return s('rect', {
          x: at * width + GAP / 2,
          y: HEIGHT - below - height,
          width: Math.max(0.5, width - GAP),
          height,
        });
      }),
    ),
  );
}

/** Runs of consecutive indexes that have data. @param {import('../app/types.js').Points} points */
function stretches(points) {
  /** @type {number[][]} */
  const found = [];
  points.forEach((value, at) => {
    if (value === null) return;
    if ((points[at - 1] ?? null) === null) found.push([]);
    found.at(-1)?.push(at);
  });
  return found;
}

/**
 * Stacked areas, with gaps for missing data.
 * @param {Chart} chart
 * @param {number} width
 * @param {number} top
 */
function areas(chart, width, top) {
  const steps = chart.layers[0]?.points.length ?? 0;
  /** @type {number[]} */
  let floor = Array.from({ length: steps }, () => 0);
  return chart.layers.map((layer) => {
    const roof = layer.points.map((value, at) => (value ?? 0) + (floor[at] ?? 0));
    const below = floor;
    // A lone point takes the width of its step, or it would have no area.
    const edge = (/** @type {number[]} */ values, /** @type {number[]} */ stretch) =>
      stretch.flatMap((at) =>
        (stretch.length === 1 ? [at, at + 1] : [at + 0.5]).map(
          (x) => `${x * width} ${HEIGHT - ((values[at] ?? 0) / top) * HEIGHT}`,
        ),
      );
    const path = stretches(layer.points)
      .map((stretch) => `M${edge(roof, stretch).join('L')}L${edge(below, stretch).reverse().join('L')}Z`)
      .join('');
    floor = roof;
    return s('path', { class: `layer ${layer.kind}`, d: path });
  });
}

/** A line, with gaps for missing data. @param {Layer} line @param {number} width @param {number} top */
function lineOf({ kind, points }, width, top) {
  const path = points
    .map((value, at) => {
      if (value === null) return '';
      const isFirst = (points[at - 1] ?? null) === null;
      return `${isFirst ? 'M' : 'L'}${(at + 0.5) * width} ${HEIGHT - (value / top) * HEIGHT}`;
    })
    .join('');
  return s('path', { class: `line ${kind}`, d: path });
}

/** All series of the chart. @param {Chart} chart */
function named(chart) {
  return [...chart.layers, ...(chart.lines ?? [])];
}

/** The next round number: 1, 1.5, 2, 3 ... 10, 15 ... @param {number} value */
function ceiling(value) {
  if (value <= 4) return 4;
  const scale = 10 ** Math.floor(Math.log10(value));
  return scale * /** @type {number} */ (FACTORS.find((factor) => factor * scale >= value));
}

/** @param {Chart} chart @param {number} at */
function legend(chart, at) {
  return h(
    'ul',
    { class: 'legend' },
    h(
      'li',
      { class: 'when' },
      chart.cursor.at === null ? chart.last : when(chart, chart.startMs + at * chart.stepMs),
    ),
    named(chart).map((layer) => {
      const value = layer.points[at];
      return h(
        'li',
        null,
        h('i', { class: layer.kind, 'aria-hidden': 'true' }),
        `${layer.label} `,
        value === null || value === undefined
          ? h('span', { class: 'faint' }, 'no data')
          : h('b', null, (chart.format ?? count)(value)),
      );
    }),
  );
}

/** @param {Chart} chart @param {number} at */
function ariaLabel(chart, at) {
  const label =
    chart.cursor.at === null ? chart.last : `at ${when(chart, chart.startMs + at * chart.stepMs)}`;
  return `${label}, ${named(chart)
    .map((layer) => {
      const value = layer.points[at] ?? null;
      return `${layer.label} ${value === null ? 'no data' : (chart.format ?? count)(value)}`;
    })
    .join(', ')}`;
}

/** @param {Chart} chart @param {number} steps */
function axis(chart, steps) {
  const format = chart.stepMs > HOUR_MS ? day : time;
  return [0, 1 / 3, 2 / 3]
    .map((part) => format.format(chart.startMs + Math.round(part * steps) * chart.stepMs))
    .concat('now');
}

/** @param {Chart} chart @param {PointerEvent} event @param {number} steps */
function point(chart, event, steps) {
  const box = /** @type {Element} */ (event.currentTarget).getBoundingClientRect();
  const at = Math.floor(((event.clientX - box.left) / box.width) * steps);
  move(chart, Math.min(steps - 1, Math.max(0, at)));
}

/** @param {Chart} chart @param {KeyboardEvent} event @param {number} steps */
function step(chart, event, steps) {
  const by = event.key === 'ArrowLeft' ? -1 : event.key === 'ArrowRight' ? 1 : 0;
  if (by === 0) return;
  event.preventDefault();
  move(chart, Math.min(steps - 1, Math.max(0, (chart.cursor.at ?? steps - 1) + by)));
}

/** @param {Chart} chart @param {number|null} at */
function move(chart, at) {
  if (chart.cursor.at === at) return;
  chart.cursor.at = at;
  chart.redraw();
}
