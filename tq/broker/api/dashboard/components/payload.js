/**
 * @file Shows bytes as named arguments, JSON, msgpack, text or hex. Large values load on request and are truncated for
 * display; Save downloads all of them.
 */

import { h, memoized } from '../app/dom.js';
import { bytes as size, count, escapeName } from '../app/format.js';
import { encryptionKeyId, msgpackText, offloadedBytes, offloadedText } from '../app/msgpack.js';
import { jsonNodes } from './json.js';

/** Values up to this size load automatically. */
export const SMALL_BYTES = 64 * 1024;
const TEXT_CHARS_MAX = 64 * 1024;
const HEX_BYTES_MAX = 4 * 1024;
const HEX_LINE = 16;
const MSGPACK_BYTES_MAX = 1024 * 1024;
const COLOURED_CHARS_MAX = 32 * 1024;

/** @typedef {'named'|'json'|'msgpack'|'text'|'hex'} Form */
const LABELS = /** @type {Record<Form, string>} */ ({
  named: 'Arguments',
  json: 'JSON',
  msgpack: 'msgpack',
  text: 'Text',
  hex: 'Hex',
});

/**
 * @typedef {object} Payload
 * @property {string} name `payload` or `result`
 * @property {Uint8Array|null} data null = not fetched
 * @property {number} length
 * @property {import('../app/schemas.js').NamedArgument[]|undefined} named the arguments that the bytes hold, if known
 * @property {boolean} prefersMsgpack read an ambiguous byte as a msgpack integer: 42, not `*`
 * @property {{form: Form|null}} choice the selected format; mutated here
 * @property {() => void} redraw
 * @property {() => void} fetch loads the bytes
 */

/** @param {Payload} payload @returns {HTMLElement} */
export function payloadView(payload) {
  const { data, name } = payload;
  if (payload.length === 0)
    return h('div', { class: 'payload', 'data-test': name }, h('p', { class: 'faint' }, 'empty'));
  if (data === null) {
    return h(
      'div',
      { class: 'payload', 'data-test': name },
      h('p', { class: 'faint' }, size(payload.length), ' '),
      h(
        'button',
        { type: 'button', class: 'small', 'data-test': `load-${name}`, onclick: payload.fetch },
        'Load',
      ),
    );
  }
  const keyId = encryptionKeyId(data, name === 'payload');
  if (keyId !== null) {
    return h(
      'div',
      { class: 'payload', 'data-test': name, 'data-form': 'encrypted' },
      h('header', null, h('span', { class: 'faint' }, size(payload.length)), save(name, data)),
      h('p', null, 'Encrypted with the key ', h('code', null, escapeName(keyId))),
    );
  }
  const objectBytes = offloadedBytes(data, name === 'payload');
  if (objectBytes !== null) {
    return h(
      'div',
      { class: 'payload', 'data-test': name, 'data-form': 'offloaded' },
      h('header', null, h('span', { class: 'faint' }, `${size(objectBytes)} in the App's object store`)),
      h('p', null, h('code', null, offloadedText(objectBytes))),
    );
  }
  const texts = formsOf(data, payload.prefersMsgpack);
  const forms = /** @type {Form[]} */ ([...(payload.named ? ['named'] : []), ...Object.keys(texts)]);
  const form =
    payload.choice.form !== null && forms.includes(payload.choice.form)
      ? payload.choice.form
      : (forms[0] ?? 'hex');
  return h(
    'div',
    { class: 'payload', 'data-test': name, 'data-form': form },
    h(
      'header',
      null,
      tabs(payload, forms, form),
      h('span', { class: 'faint' }, size(payload.length)),
      save(name, data),
    ),
    form === 'named' ? namedArguments(payload.named ?? []) : body(payload, form, texts[form] ?? '', data),
  );
}

/** @param {import('../app/schemas.js').NamedArgument[]} named */
function namedArguments(named) {
  const lines = () =>
    named.flatMap(({ name, text }) => [
      h('span', { class: 'name' }, escapeName(name)),
      '=',
      h('bdi', null, text),
      '\n',
    ]);
  return h(
    'pre',
    { tabindex: '0', role: 'region', 'aria-label': 'Arguments by name', key: 'named' },
    memoized('code', {}, named.map(({ name, text }) => `${name}${text.length}`).join(), lines),
  );
}

/** A task's arguments as one line, or its payload if they have no names. @param {import('../app/schemas.js').TaskShown} task */
export function callLine({ named_arguments: named, payload }) {
  if (named) return named.map(({ name, text }) => `${name}=${text}`).join(', ');
  const data = fromBase64(payload ?? '');
  if (encryptionKeyId(data, true) !== null || offloadedBytes(data, true) !== null) return '';
  return (Object.values(formsOf(data, false))[0] ?? '').replace(/\s+/g, ' ');
}

/** @type {WeakMap<Uint8Array, Partial<Record<Form, string>>>} */
const known = new WeakMap();

/**
 * The formats in which the bytes are valid, most specific first.
 * @param {Uint8Array} data
 * @param {boolean} prefersMsgpack
 * @returns {Partial<Record<Form, string>>}
 */
function formsOf(data, prefersMsgpack) {
  const before = known.get(data);
  if (before !== undefined) return before;
  /** @type {Partial<Record<Form, string>>} */
  const found = {};
  known.set(data, found);
  const text = utf8(data);
  const packed = data.length <= MSGPACK_BYTES_MAX ? msgpackText(data) : null;
  // Every ASCII character is also a msgpack integer.
  if (packed !== null && (prefersMsgpack || text?.length !== 1)) found.msgpack = packed;
  if (text !== null && isJson(text)) found.json = text;
  if (text !== null) found.text = text;
  found.hex = '';
  return found;
}

/** Decode UTF-8, or return null if invalid. @param {Uint8Array} data */
export function utf8(data) {
  try {
    return new TextDecoder('utf-8', { fatal: true }).decode(data);
  } catch {
    return null;
  }
}

/** @param {string} text */
export function isJson(text) {
  try {
    JSON.parse(text);
    return true;
  } catch {
    return false;
  }
}

/** @param {Payload} payload @param {Form[]} forms @param {Form} shown */
function tabs(payload, forms, shown) {
  const choose = (/** @type {Form} */ form) => {
    payload.choice.form = form;
    payload.redraw();
  };
  return h(
    'div',
    { class: 'tabs', role: 'group', 'aria-label': `Show the ${payload.name} as` },
    forms.map((form) =>
      h(
        'button',
        {
          type: 'button',
          'aria-pressed': String(form === shown),
          'data-test': `as-${form}`,
          onclick: () => choose(form),
        },
        LABELS[form],
      ),
    ),
  );
}

/** @param {Payload} payload @param {Form} form @param {string} text @param {Uint8Array} data */
function body(payload, form, text, data) {
  const isHex = form === 'hex';
  const length = isHex ? data.length : text.length;
  const most = isHex ? HEX_BYTES_MAX : TEXT_CHARS_MAX;
  const isWhole = length <= most;
  const isPlain = form === 'text' || !isWhole || length > COLOURED_CHARS_MAX;
  const build = () =>
    isHex ? hexDump(data.subarray(0, most)) : isPlain ? text.slice(0, most) : jsonNodes(text);
  return [
    h(
      'pre',
      {
        tabindex: '0',
        role: 'region',
        'aria-label': `${payload.name} as ${LABELS[form]}`,
        key: `${payload.name}-${form}`,
      },
      memoized('code', {}, `${form}-${length}`, build),
    ),
    isWhole
      ? null
      : h(
          'p',
          { class: 'faint' },
          `The first ${count(most)} of ${count(length)} ${isHex ? 'bytes' : 'characters'}; save it to see the rest.`,
        ),
  ];
}

/** Lines of offset, 16 hex bytes and ASCII. @param {Uint8Array} data */
function hexDump(data) {
  const lines = [];
  for (let at = 0; at < data.length; at += HEX_LINE) {
    const line = [...data.subarray(at, at + HEX_LINE)];
    const hex = line.map((byte) => byte.toString(16).padStart(2, '0')).join(' ');
    const characters = line
      .map((byte) => (byte >= 0x20 && byte < 0x7f ? String.fromCharCode(byte) : '.'))
      .join('');
    lines.push(`${at.toString(16).padStart(6, '0')}  ${hex.padEnd(HEX_LINE * 3)} ${characters}`);
  }
  return lines.join('\n');
}

/** @param {string} name @param {Uint8Array} data */
function save(name, data) {
  return h('button', { type: 'button', class: 'small', onclick: () => download(name, data) }, 'Save');
}

/** @param {string} name @param {Uint8Array} data */
function download(name, data) {
  const url = URL.createObjectURL(
    new Blob([/** @type {BlobPart} */ (data)], { type: 'application/octet-stream' }),
  );
  h('a', { href: url, download: `${name}.bin` }).click();
  URL.revokeObjectURL(url);
}

/** @param {string} text base64 */
export function fromBase64(text) {
  return Uint8Array.from(atob(text), (character) => character.charCodeAt(0));
}

/** @param {Uint8Array} data */
export function toBase64(data) {
  let text = '';
  for (let at = 0; at < data.length; at += 8192) text += String.fromCharCode(...data.subarray(at, at + 8192));
  return btoa(text);
}
