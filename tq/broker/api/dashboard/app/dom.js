/**
 * @file Builds and updates the DOM. No function accepts HTML: data becomes text nodes and attributes, so it
 * cannot execute. Invisible and bidirectional control characters are escaped.
 *
 * Pages render a fresh tree, and `patch` reconciles the document with it. Reusing nodes preserves focus,
 * selection, scroll position, open details and partly typed input.
 */

import { escapeText } from './format.js';
import { withPrefix } from './prefix.js';

/** @typedef {Node|string|number|null|undefined|false} Child */
/** @typedef {Child|Child[]} Children */
/** @typedef {Object<string, unknown>} Properties */

const SVG = 'http://www.w3.org/2000/svg';
/** Handlers are properties, not listeners, so that `patch` can replace them on a reused node. */
const HANDLERS = /** @type {const} */ ([
  'onclick',
  'onchange',
  'oninput',
  'onsubmit',
  'onkeydown',
  'onpointermove',
  'onpointerleave',
  'ontoggle',
  'onfocus',
  'onblur',
]);
/** Attributes whose text users see or hear. */
const TEXT_ATTRIBUTES = new Set(['title', 'aria-label']);
/** Attributes that would turn data into code or CSS. */
const FORBIDDEN_ATTRIBUTES = /^(srcdoc|style)$|^on/;

/** @type {WeakMap<Node, string>} */
const keys = new WeakMap();
/** Content builders of memoized elements, run on insertion. @type {WeakMap<Element, () => Children>} */
const builders = new WeakMap();

/**
 * Create an HTML element.
 *
 * `properties` are attributes: `true` sets an empty one, `false` and null omit it. `on...` sets a handler.
 * `checked` and `indeterminate` set the DOM property. `key` identifies the element across renders.
 * @template {keyof HTMLElementTagNameMap} T
 * @param {T} tag
 * @param {Properties|null} [properties]
 * @param {...Children} children
 * @returns {HTMLElementTagNameMap[T]}
 */
export function h(tag, properties, ...children) {
  const node = document.createElement(tag);
  setProperties(node, properties ?? {});
  append(node, children);
  return node;
}

/**
 * Create an SVG element; see `h`.
 * @template {keyof SVGElementTagNameMap} T
 * @param {T} tag
 * @param {Properties|null} [properties]
 * @param {...Children} children
 * @returns {SVGElementTagNameMap[T]}
 */
export function s(tag, properties, ...children) {
  const node = document.createElementNS(SVG, tag);
  setProperties(node, properties ?? {});
  append(node, children);
  return /** @type {SVGElementTagNameMap[T]} */ (node);
}

/**
 * Create an element with expensive content. It is built on insertion and reused until `version` changes.
 * @template {keyof HTMLElementTagNameMap} T
 * @param {T} tag
 * @param {Properties} properties
 * @param {string} version
 * @param {() => Children} build
 */
export function memoized(tag, properties, version, build) {
  const node = h(tag, { ...properties, 'data-still': version });
  builders.set(node, build);
  return node;
}

/** Build the memoized content of a new subtree. @param {Node} node */
function fill(node) {
  if (!(node instanceof Element)) return;
  for (const part of [node, ...node.querySelectorAll('[data-still]')]) {
    const build = builders.get(part);
    if (build !== undefined) append(part, [build()].flat());
    builders.delete(part);
  }
}

/**
 * @param {Element} node
 * @param {Properties} properties
 */
function setProperties(node, properties) {
  for (const [name, value] of Object.entries(properties)) {
    if (value === null || value === undefined) continue;
    if (name === 'key') keys.set(node, String(value));
    else if (typeof value === 'function') /** @type {any} */ (node)[name] = value;
    else if (name === 'checked' || name === 'indeterminate') /** @type {any} */ (node)[name] = value;
    else if (FORBIDDEN_ATTRIBUTES.test(name)) throw new Error(`attribute ${name} is not allowed`);
    else if (value !== false) node.setAttribute(name, textOf(name, value));
  }
}

/** @param {string} name @param {unknown} value */
function textOf(name, value) {
  if (value === true) return '';
  if (name === 'href') return withPrefix(String(value));
  return TEXT_ATTRIBUTES.has(name) ? escapeText(String(value)) : String(value);
}

/**
 * @param {Node} node
 * @param {Children[]} children
 */
function append(node, children) {
  // A textarea's content is submitted again, so it must not be escaped.
  const written =
    node instanceof HTMLTextAreaElement ? String : (/** @type {unknown} */ one) => escapeText(String(one));
  for (const child of children.flat()) {
    if (child === null || child === undefined || child === false) continue;
    node.appendChild(child instanceof Node ? child : document.createTextNode(written(child)));
  }
}

/**
 * Reconcile the children of `parent` with `wanted`.
 * @param {Node} parent
 * @param {Node[]} wanted
 */
export function patch(parent, wanted) {
  const byKey = keyed(parent, wanted);
  let place = parent.firstChild;
  for (const next of wanted) {
    const key = keys.get(next);
    const found = key === undefined ? place : (byKey.get(key) ?? null);
    if (found !== null && isSame(found, next)) {
      if (found !== place) parent.insertBefore(found, place);
      update(found, next);
      place = found.nextSibling;
    } else {
      fill(next);
      parent.insertBefore(next, place);
    }
  }
  while (place !== null) {
    const after = place.nextSibling;
    parent.removeChild(place);
    place = after;
  }
}

/**
 * Index the children by key. Obsolete ones are removed first, because moving the others would lose the focus.
 * @param {Node} parent
 * @param {Node[]} wanted
 */
function keyed(parent, wanted) {
  const wantedKeys = new Set(wanted.map((node) => keys.get(node)));
  /** @type {Map<string, ChildNode>} */
  const found = new Map();
  for (const child of [...parent.childNodes]) {
    const key = keys.get(child);
    if (key === undefined) continue;
    if (wantedKeys.has(key)) found.set(key, child);
    else parent.removeChild(child);
  }
  return found;
}

/**
 * @param {Node} old
 * @param {Node} next
 */
function isSame(old, next) {
  return (
    old.nodeName === next.nodeName && keys.get(old) === keys.get(next) && versionOf(old) === versionOf(next)
  );
}

/** @param {Node} node */
function versionOf(node) {
  return node instanceof Element ? node.getAttribute('data-still') : null;
}

/**
 * @param {Node} old
 * @param {Node} next
 */
function update(old, next) {
  if (!(old instanceof Element) || !(next instanceof Element)) {
    if (old.nodeValue !== next.nodeValue) old.nodeValue = next.nodeValue;
    return;
  }
  const valueBefore = old.getAttribute('value');
  for (const { name } of [...old.attributes]) {
    if (!next.hasAttribute(name) && name !== 'open') old.removeAttribute(name);
  }
  for (const { name, value } of next.attributes) {
    if (old.getAttribute(name) !== value && name !== 'open') old.setAttribute(name, value);
  }
  const to = /** @type {any} */ (old);
  const from = /** @type {any} */ (next);
  for (const name of HANDLERS) if (to[name] !== from[name]) to[name] = from[name];
  if (old instanceof HTMLInputElement) {
    to.checked = from.checked;
    to.indeterminate = from.indeterminate;
    // Keep typed input unless the page changed the value, for example after Back.
    if (valueBefore !== next.getAttribute('value')) to.value = from.value;
  }
  if (versionOf(old) === null) patch(old, [...next.childNodes]);
  if (old instanceof HTMLSelectElement && to.value !== from.value) to.value = from.value;
}

/**
 * Return the element with this id. Throws if there is none.
 * @param {string} id
 * @returns {HTMLElement}
 */
export function byId(id) {
  const found = document.getElementById(id);
  if (found === null) throw new Error(`no element #${id}`);
  return found;
}
