/** @file The form that submits or clones a task. */

import * as calls from '../app/calls.js';
import { h } from '../app/dom.js';
import { bytes, unescapeName, escapeName } from '../app/format.js';
import { encryptionKeyId, msgpackText } from '../app/msgpack.js';
import { packJson } from '../app/msgpack_write.js';
import { SUBMIT_FIELDS } from '../app/submit_fields.js';
import { showDialog } from './dialog.js';
import { fromBase64, isJson, toBase64, utf8 } from './payload.js';
import { toast } from './toast.js';

/** @typedef {import('../app/schemas.js').TaskShown} Task */
/** @typedef {import('./dialog.js').Values} Values */
/** @typedef {import('./dialog.js').Field} Field */
/** @typedef {{types: string[], queues: string[]}} Suggestions */
/** @typedef {'text'|'json'|'msgpack'} Form payload encoding */
/** @typedef {{form: Form, text: string}|null} Editable null: not editable, copied unchanged */

const UUID_BYTES = 16;
const EMPTY_CALL = '[[], {}]';
/**
 * A clone has every other field of a submit. These would repeat a time that belongs to the original, or merge
 * the clone into it.
 */
const NOT_CLONED = new Set(['task_id', 'schedule_at', 'expires_at', 'unique_key', 'unique_ttl', 'debounce']);

/**
 * Show the form and submit the task. Returns its id, or null if dismissed.
 * @param {{suggestions: Suggestions, like?: Task}} from like: the task to clone, with its payload
 * @returns {Promise<string|null>}
 */
export async function submitTask({ suggestions, like }) {
  // Reusing one id makes a retry after a lost response idempotent.
  const taskId = newId();
  const editable = editableOf(like);
  let found = '';
  const values = await showDialog({
    title: like === undefined ? 'Submit a task' : 'Clone this task',
    confirm: 'Submit',
    test: 'submit-form',
    body: notes(like, editable).map((text) => h('p', { class: 'faint' }, text)),
    fields: fields(suggestions, like, editable),
    act: async (input) => {
      const payload = editable === null ? (like?.payload ?? '') : packed(input);
      found = (await calls.submit(bodyOf(input, taskId, payload, like))).task_id;
    },
  });
  if (values === null) return null;
  const text = values['form'] === 'text' ? (values['payload'] ?? '').trim() : '';
  const isMistyped = /^[[{]/.test(text) && !isJson(text);
  const warning = ', but the payload is not valid JSON, so a Python task will reject it';
  toast(`Submitted${isMistyped ? warning : ''}`, { href: `/tasks/${found}`, link: 'View task' });
  return found;
}

/** @param {Task|undefined} like @param {Editable} editable */
function notes(like, editable) {
  if (editable !== null) return [];
  const keyId = encryptionKeyId(fromBase64(like?.payload ?? ''), true);
  const what = keyId === null ? 'binary payload' : `payload encrypted with the key ${escapeName(keyId)}`;
  return [`The ${what} (${bytes(like?.payload_bytes ?? 0)}) is copied unchanged.`];
}

/** The payload as text, if it can be edited without loss. @param {Task|undefined} like @returns {Editable} */
function editableOf(like) {
  if (like === undefined) return { form: 'text', text: '' };
  const data = fromBase64(like.payload ?? '');
  const text = utf8(data);
  if (text !== null) return { form: 'text', text };
  const packed = msgpackText(data);
  // JSON cannot represent bytes or dates, so require an exact round trip.
  return packed !== null && repacked(packed) === like.payload ? { form: 'msgpack', text: packed } : null;
}

/** @param {string} text */
function repacked(text) {
  try {
    return toBase64(packJson(text));
  } catch {
    return null;
  }
}

/**
 * @param {Suggestions} suggestions
 * @param {Task|undefined} like
 * @param {Editable} editable
 * @returns {Field[]}
 */
function fields(suggestions, like, editable) {
  const types = suggestions.types.map(escapeName);
  const queues = suggestions.queues.map(escapeName);
  /** @type {(name: string, label: string, value: unknown, more?: Partial<Field>) => Field} */
  const half = (name, label, value, more = {}) => ({
    name,
    label,
    value: String(value),
    half: true,
    ...more,
  });
  const number = /** @type {const} */ ({ type: 'number', min: 0 });
  return [
    half('task_type', 'Type', escapeName(like?.task_type ?? ''), { required: true, suggestions: types }),
    half('queue', 'Queue', escapeName(like?.queue ?? 'default'), { required: true, suggestions: queues }),
    ...payloadFields(editable),
    half('priority', 'Priority', like?.priority ?? 150, { hint: '0–255, or high, normal, low' }),
    half('delay_seconds', 'Delay in seconds', 0, number),
    half('timeout_seconds', 'Timeout in seconds', like?.timeout_seconds ?? 300, number),
    half('max_retries', 'Max retries', like?.max_retries ?? 3, number),
    {
      name: 'dependencies',
      label: 'Depends on',
      value: (like?.dependencies ?? []).join(' '),
      hint: 'Space-separated ids of tasks that must complete first',
    },
  ];
}

/** @param {Editable} editable @returns {Field[]} */
function payloadFields(editable) {
  if (editable === null) return [];
  /** @type {[Form, string][]} */
  const options = [
    ['text', 'Raw text (not validated)'],
    ['json', 'JSON: arguments of a Python task, such as {"x": 1}'],
    ['msgpack', 'msgpack: [args, kwargs], entered as JSON'],
  ];
  return [
    { name: 'form', label: 'Payload format', type: 'select', value: editable.form, options },
    { name: 'payload', label: 'Payload', type: 'textarea', value: editable.text },
  ];
}

/** Encode the payload as base64. Throws a user-facing Error. @param {Values} input */
function packed(input) {
  const text = input['payload'] ?? '';
  if (input['form'] === 'json' && text !== '' && !isJson(text))
    throw new Error('The payload is not valid JSON. Enter arguments such as {"x": 1} or [1, 2].');
  if (input['form'] !== 'msgpack') return toBase64(new TextEncoder().encode(text));
  try {
    return toBase64(packJson(text.trim() || EMPTY_CALL));
  } catch (error) {
    if (error instanceof RangeError) throw error;
    throw new Error(`The payload is not valid JSON. Enter [args, kwargs], such as ${EMPTY_CALL}.`);
  }
}

/** @param {Values} input @param {string} taskId @param {string} payload @param {Task|undefined} like */
function bodyOf(input, taskId, payload, like) {
  const priority = (input['priority'] ?? '').trim();
  const delay = Number(input['delay_seconds'] ?? 0);
  return {
    ...clonedOptions(like),
    task_id: taskId,
    task_type: unescapeName(input['task_type'] ?? ''),
    queue: unescapeName(input['queue'] ?? ''),
    payload,
    priority: /^\d+$/.test(priority) ? Number(priority) : priority || null,
    ...(delay > 0 ? { delay_seconds: delay } : {}),
    timeout_seconds: Number(input['timeout_seconds']),
    max_retries: Number(input['max_retries']),
    dependencies: (input['dependencies'] ?? '').split(/[\s,]+/).filter(Boolean),
  };
}

/** A task reports its options as a submit takes them. @param {Record<string, unknown>} [like] */
function clonedOptions(like = {}) {
  const names = SUBMIT_FIELDS.filter((name) => name in like && !NOT_CLONED.has(name));
  return Object.fromEntries(names.map((name) => [name, like[name]]));
}

/** A random UUID. `crypto.randomUUID` is unavailable over plain HTTP. */
export function newId() {
  const random = crypto.getRandomValues(new Uint8Array(UUID_BYTES));
  const [version, variant] = [random[6] ?? 0, random[8] ?? 0];
  random[6] = (version & 0x0f) | 0x40;
  random[8] = (variant & 0x3f) | 0x80;
  const hex = Array.from(random, (byte) => byte.toString(16).padStart(2, '0')).join('');
  return hex.replace(/^(.{8})(.{4})(.{4})(.{4})/, '$1-$2-$3-$4-');
}
