/**
 * @file Decodes msgpack, the format of Python task arguments and results, directly to JSON text. Large
 * integers stay exact, tq's extension types show their values, and other binary data is labelled.
 */

const DEPTH_MAX = 64;
const SHA256_BYTES = 32;
/** Extension codes, as in `tq/model/payloads.py`. A compound value is `[tag, contents]`; a scalar holds its text. */
const [TAG_MIN, TAG_MAX, SCALAR_MAX, TIMEDELTA] = [96, 99, 116, 103];
const ENCRYPTED_PREFIX = prefixOf('tq:Encrypted');
const OFFLOADED_PREFIX = prefixOf('tq:Offloaded');

/** How a value begins: a pair whose first item is the extension that names its class. @param {string} name */
function prefixOf(name) {
  return [0x92, 0xc7, name.length, TAG_MIN, ...new TextEncoder().encode(name)];
}

/** The data is invalid, truncated or nested too deeply. */
class NotMsgpack extends Error {}

/**
 * Return JSON text, or null unless `data` is exactly one msgpack value.
 * @param {Uint8Array} data
 * @returns {string|null}
 */
export function msgpackText(data) {
  const reader = new Reader(data);
  try {
    const text = reader.value(0);
    return reader.at === data.length ? text : null;
  } catch (error) {
    if (error instanceof NotMsgpack || error instanceof RangeError || error instanceof TypeError) return null;
    throw error;
  }
}

/**
 * Return the id of the key that encrypted a whole value or call, or null. A call is `[inputs, value]`.
 * @param {Uint8Array} data
 * @param {boolean} isPayload a result of that shape is a group's list
 * @returns {string|null}
 */
export function encryptionKeyId(data, isPayload) {
  return readWhole(data, isPayload, (reader) => reader.keyId());
}

/**
 * Like `encryptionKeyId`, for the size of a value or call that is in an object store.
 * @param {Uint8Array} data
 * @param {boolean} isPayload
 * @returns {number|null}
 */
export function offloadedBytes(data, isPayload) {
  return readWhole(data, isPayload, (reader) => reader.objectBytes());
}

/**
 * @template T
 * @param {Uint8Array} data
 * @param {boolean} isPayload
 * @param {(reader: Reader) => T|null} read
 * @returns {T|null}
 */
function readWhole(data, isPayload, read) {
  const reader = new Reader(data);
  try {
    if (isPayload && data[0] === 0x92 && (data[1] === 0x90 || data[1] === 0x91)) {
      reader.skip(1);
      reader.value(0);
    }
    return read(reader);
  } catch (error) {
    if (error instanceof NotMsgpack || error instanceof RangeError || error instanceof TypeError) return null;
    throw error;
  }
}

/** @param {string} keyId */
function encryptedText(keyId) {
  return JSON.stringify({ encrypted: true, key_id: keyId });
}

/** @param {number} bytes */
export function offloadedText(bytes) {
  return `{"offloaded": true, "bytes": ${bytes}}`;
}

class Reader {
  /** @param {Uint8Array} data */
  constructor(data) {
    this.data = data;
    this.view = new DataView(data.buffer, data.byteOffset, data.byteLength);
    this.at = 0;
    /** The type name and end offset of the last compound tag. */
    this.compound = { name: '', end: -1 };
  }

  /** @param {number} depth @returns {string} */
  value(depth) {
    if (depth > DEPTH_MAX) throw new NotMsgpack();
    const keyId = this.keyId();
    if (keyId !== null) return encryptedText(keyId);
    const objectBytes = this.objectBytes();
    if (objectBytes !== null) return offloadedText(objectBytes);
    const tag = this.number(1);
    if (tag < 0x80) return String(tag);
    if (tag < 0x90) return this.map(tag & 0x0f, depth);
    if (tag < 0xa0) return this.list(tag & 0x0f, depth);
    if (tag < 0xc0) return this.text(tag & 0x1f);
    if (tag >= 0xe0) return String(tag - 0x100);
    return this.tagged(tag, depth);
  }

  /** Read an encrypted value, if one comes next, and return its key's id. @returns {string|null} */
  keyId() {
    if (!this.accept(ENCRYPTED_PREFIX)) return null;
    const [pair, text] = [this.number(1), this.number(1)];
    if (pair !== 0x92 || (text !== 0xd9 && text >> 5 !== 5)) throw new NotMsgpack();
    const keyId = JSON.parse(this.text(text === 0xd9 ? this.number(1) : text & 0x1f));
    const bin = this.number(1);
    if (bin < 0xc4 || bin > 0xc6) throw new NotMsgpack();
    this.skip(this.number(1 << (bin - 0xc4)));
    return keyId;
  }

  /** Read a reference, if one comes next, and return its object's size. @returns {number|null} */
  objectBytes() {
    if (!this.accept(OFFLOADED_PREFIX)) return null;
    // An array of three: a SHA-256, an unsigned integer and a boolean.
    if (!this.accept([0x93, 0xc4, SHA256_BYTES])) throw new NotMsgpack();
    this.skip(SHA256_BYTES);
    const tag = this.number(1);
    if (tag >= 0x80 && (tag < 0xcc || tag > 0xce)) throw new NotMsgpack();
    const bytes = tag < 0x80 ? tag : this.number(1 << (tag - 0xcc));
    this.skip(1);
    return bytes;
  }

  /** Advance past these bytes, if they come next. @param {number[]} bytes */
  accept(bytes) {
    const isNext = bytes.every((byte, offset) => this.data[this.at + offset] === byte);
    if (isNext) this.skip(bytes.length);
    return isNext;
  }

  /** @param {number} tag @param {number} depth */
  // One line per format family in the specification.
  // prettier-ignore
  tagged(tag, depth) {
    switch (tag) {
      case 0xc0: return 'null';
      case 0xc2: return 'false';
      case 0xc3: return 'true';
      case 0xc4: case 0xc5: case 0xc6: return this.binary(this.number(1 << (tag - 0xc4)));
      case 0xc7: case 0xc8: case 0xc9: return this.extension(this.number(1 << (tag - 0xc7)));
      case 0xca: return String(this.view.getFloat32(this.skip(4)));
      case 0xcb: return String(this.view.getFloat64(this.skip(8)));
      case 0xcc: case 0xcd: case 0xce: return String(this.number(1 << (tag - 0xcc)));
      case 0xcf: return String(this.view.getBigUint64(this.skip(8)));
      case 0xd0: return String(this.view.getInt8(this.skip(1)));
      case 0xd1: return String(this.view.getInt16(this.skip(2)));
      case 0xd2: return String(this.view.getInt32(this.skip(4)));
      case 0xd3: return String(this.view.getBigInt64(this.skip(8)));
      case 0xd4: case 0xd5: case 0xd6: case 0xd7: case 0xd8: return this.extension(1 << (tag - 0xd4));
      case 0xd9: case 0xda: case 0xdb: return this.text(this.number(1 << (tag - 0xd9)));
      case 0xdc: case 0xdd: return this.list(this.number(2 << (tag - 0xdc)), depth);
      case 0xde: case 0xdf: return this.map(this.number(2 << (tag - 0xde)), depth);
      default: throw new NotMsgpack();
    }
  }

  /** Big-endian, of 1, 2 or 4 bytes. @param {number} size */
  number(size) {
    const at = this.skip(size);
    return size === 1
      ? this.view.getUint8(at)
      : size === 2
        ? this.view.getUint16(at)
        : this.view.getUint32(at);
  }

  /** Advance by `size` bytes. @param {number} size @returns {number} where they begin */
  skip(size) {
    const at = this.at;
    if (at + size > this.data.length) throw new NotMsgpack();
    this.at += size;
    return at;
  }

  /** @param {number} size */
  text(size) {
    const at = this.skip(size);
    return JSON.stringify(
      new TextDecoder('utf-8', { fatal: true }).decode(this.data.subarray(at, at + size)),
    );
  }

  /** @param {number} size */
  binary(size) {
    const at = this.skip(size);
    const data = this.data.subarray(at, at + size); // it may be a raw handler's result
    const [keyId, objectBytes] = [encryptionKeyId(data, false), offloadedBytes(data, false)];
    if (keyId !== null) return encryptedText(keyId);
    if (objectBytes !== null) return offloadedText(objectBytes);
    return JSON.stringify(
      `<${size} bytes: ${hexOf(this.data.subarray(at, at + Math.min(size, 32)))}${size > 32 ? '…' : ''}>`,
    );
  }

  /** @param {number} size */
  extension(size) {
    const kind = this.view.getInt8(this.skip(1));
    if (kind === TIMEDELTA) return JSON.stringify(`${Number(JSON.parse(this.text(size))) / 1e6} s`);
    if (kind > TAG_MAX && kind <= SCALAR_MAX) return this.text(size);
    if (kind >= TAG_MIN && kind <= TAG_MAX)
      this.compound = { name: JSON.parse(this.text(size)), end: this.at };
    else this.skip(size);
    return JSON.stringify(`<extension ${kind}, ${size} bytes>`);
  }

  /** @param {number} size @param {number} depth */
  list(size, depth) {
    if (size > this.data.length) throw new NotMsgpack();
    if (size === 2) return this.pair(depth);
    return `[${Array.from({ length: size }, () => this.value(depth + 1)).join(',')}]`;
  }

  /** Read a two-element array, which may be a tagged compound value. @param {number} depth */
  pair(depth) {
    const first = this.value(depth + 1);
    const { name, end } = this.compound;
    const isTagged = end === this.at && first.startsWith('"');
    const second = this.value(depth + 1);
    if (!isTagged) return `[${first},${second}]`;
    return name.startsWith('pydantic.types:Secret') ? '"**********"' : second;
  }

  /** @param {number} size @param {number} depth */
  map(size, depth) {
    if (size > this.data.length) throw new NotMsgpack();
    const entry = () => {
      const name = this.value(depth + 1);
      return `${name.startsWith('"') ? name : JSON.stringify(name)}:${this.value(depth + 1)}`;
    };
    return `{${Array.from({ length: size }, entry).join(',')}}`;
  }
}

/** @param {Uint8Array} data */
function hexOf(data) {
  return Array.from(data, (byte) => byte.toString(16).padStart(2, '0')).join('');
}
