/** The framing of the TCP protocol: four bytes of length, one of type, and a msgpack array. */

import { Encoder } from "@msgpack/msgpack";

import { ProtocolError } from "../errors.js";

const LENGTH_BYTES = 4;
const encoder = new Encoder();

export function encodeFrame(type: number, body: unknown[]): Buffer {
  const packed = encoder.encodeSharedRef(body);
  const frame = Buffer.allocUnsafe(LENGTH_BYTES + 1 + packed.length);
  frame.writeUInt32BE(1 + packed.length);
  frame.writeUInt8(type, LENGTH_BYTES);
  frame.set(packed, LENGTH_BYTES + 1);
  return frame;
}

/** Splits a socket's data into frames. It copies the chunks of a large frame only once. */
export class FrameReader {
  #chunks: Buffer[] = [];
  #size = 0;
  #needed = LENGTH_BYTES;

  constructor(public bytesMax: number) {}

  *read(chunk: Buffer): Generator<[type: number, body: Buffer]> {
    this.#chunks.push(chunk);
    if ((this.#size += chunk.length) < this.#needed) return;
    let data = this.#chunks.length === 1 ? chunk : Buffer.concat(this.#chunks);
    for (this.#needed = LENGTH_BYTES; data.length >= LENGTH_BYTES; this.#needed = LENGTH_BYTES) {
      const length = data.readUInt32BE();
      if (length < 1 || length > this.bytesMax)
        throw new ProtocolError("its reply is not a frame; does it require TLS, or is it not a tq broker?");
      if (data.length < (this.#needed += length)) break;
      yield [data.readUInt8(LENGTH_BYTES), data.subarray(LENGTH_BYTES + 1, this.#needed)];
      data = data.subarray(this.#needed);
    }
    [this.#chunks, this.#size] = [data.length ? [data] : [], data.length];
  }
}
