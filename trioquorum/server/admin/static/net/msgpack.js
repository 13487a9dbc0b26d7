// MessagePack for feeds and recordings: every type of the specification except extensions, which neither of them uses.
//
// An integer is decoded as a number if that is exact, and otherwise as a BigInt. Binary data is a Uint8Array, and a map
// is a plain object. The input is untrusted, so the decoder limits the nesting and checks each length before using it.

const DEPTH_MAX = 512; // the deepest frame is a task tree, which needs three levels for each of its 64 generations
const SHORT_STRING_BYTES = 32; // up to this length, a loop over ASCII bytes is faster than a call to TextDecoder
const ASCII_TEXT = /^\p{ASCII}*$/u; // such text is encoded without TextEncoder, whose calls are slow too

const utf8Decoder = new TextDecoder("utf-8", { ignoreBOM: true }); // this option keeps a leading U+FEFF
const utf8Encoder = new TextEncoder();
const scratch = new DataView(new ArrayBuffer(8));

/** Decode a Uint8Array that holds exactly one value. Throws an Error if the data is invalid. */
export function decode(bytes) {
  const decoder = new Decoder(bytes);
  const value = decoder.readValue(0);
  if (decoder.remaining) throw new Error(`the value is followed by ${decoder.remaining} unexpected bytes`);
  return value;
}

/** Yield each of the concatenated values in a Uint8Array. Throws an Error on reaching invalid data. */
export function* decodeAll(bytes) {
  const decoder = new Decoder(bytes);
  while (decoder.remaining) yield decoder.readValue(0);
}

/** Encode a value as a Uint8Array. A whole number becomes an integer, and `undefined` becomes nil. */
export function encode(value) {
  const encoder = new Encoder();
  encoder.writeValue(value);
  return new Uint8Array(encoder.bytes);
}

class Decoder {
  #bytes;
  #view;
  #offset = 0;

  constructor(bytes) {
    this.#bytes = bytes;
    this.#view = new DataView(bytes.buffer, bytes.byteOffset, bytes.length);
  }

  get remaining() {
    return this.#bytes.length - this.#offset;
  }

  /** Read the next value, which is inside `depth` arrays or maps. */
  readValue(depth) {
    if (depth > DEPTH_MAX) throw new Error(`the data is nested more than ${DEPTH_MAX} levels deep at offset ${this.#offset}`);
    const view = this.#view;
    const type = view.getUint8(this.#consume(1));
    if (type < 0x80) return type;
    if (type < 0x90) return this.#readMap(type - 0x80, depth);
    if (type < 0xa0) return this.#readArray(type - 0x90, depth);
    if (type < 0xc0) return this.#readString(type - 0xa0);
    if (type >= 0xe0) return type - 0x100;
    switch (type) {
      case 0xc0: return null;
      case 0xc2: return false;
      case 0xc3: return true;
      case 0xc4: return this.#readBinary(view.getUint8(this.#consume(1)));
      case 0xc5: return this.#readBinary(view.getUint16(this.#consume(2)));
      case 0xc6: return this.#readBinary(view.getUint32(this.#consume(4)));
      case 0xca: return view.getFloat32(this.#consume(4));
      case 0xcb: return view.getFloat64(this.#consume(8));
      case 0xcc: return view.getUint8(this.#consume(1));
      case 0xcd: return view.getUint16(this.#consume(2));
      case 0xce: return view.getUint32(this.#consume(4));
      case 0xcf: return toNumberIfExact(view.getBigUint64(this.#consume(8)));
      case 0xd0: return view.getInt8(this.#consume(1));
      case 0xd1: return view.getInt16(this.#consume(2));
      case 0xd2: return view.getInt32(this.#consume(4));
      case 0xd3: return toNumberIfExact(view.getBigInt64(this.#consume(8)));
      case 0xd9: return this.#readString(view.getUint8(this.#consume(1)));
      case 0xda: return this.#readString(view.getUint16(this.#consume(2)));
      case 0xdb: return this.#readString(view.getUint32(this.#consume(4)));
      case 0xdc: return this.#readArray(view.getUint16(this.#consume(2)), depth);
      case 0xdd: return this.#readArray(view.getUint32(this.#consume(4)), depth);
      case 0xde: return this.#readMap(view.getUint16(this.#consume(2)), depth);
      case 0xdf: return this.#readMap(view.getUint32(this.#consume(4)), depth);
      default: throw new Error(`unsupported MessagePack type 0x${type.toString(16)} at offset ${this.#offset - 1}`);
    }
  }

  #checkRemaining(length) {
    if (length <= this.remaining) return;
    throw new Error(`the data is truncated or corrupt: a length of ${length} at offset ${this.#offset} exceeds its end`);
  }

  /** Advance by `length` bytes, and return the offset of the first one. */
  #consume(length) {
    this.#checkRemaining(length);
    this.#offset += length;
    return this.#offset - length;
  }

  #readBinary(length) {
    const start = this.#consume(length);
    return this.#bytes.slice(start, start + length);
  }

  #readString(length) {
    const start = this.#consume(length);
    const ascii = length <= SHORT_STRING_BYTES ? decodeAscii(this.#bytes, start, length) : null;
    return ascii ?? utf8Decoder.decode(this.#bytes.subarray(start, start + length));
  }

  #readArray(count, depth) {
    this.#checkRemaining(count); // each item takes at least one byte
    const items = [];
    while (items.length < count) items.push(this.readValue(depth + 1));
    return items;
  }

  #readMap(count, depth) {
    this.#checkRemaining(count);
    const map = {};
    for (let index = 0; index < count; index++) {
      const key = this.readValue(depth + 1);
      if (typeof key === "object") throw new Error(`invalid map key before offset ${this.#offset}`);
      const value = this.readValue(depth + 1);
      // An assignment to `__proto__` would replace the object's prototype.
      if (key === "__proto__") Object.defineProperty(map, key, { value, enumerable: true, writable: true, configurable: true });
      else map[key] = value;
    }
    return map;
  }
}

function toNumberIfExact(integer) {
  const number = Number(integer);
  return Number.isSafeInteger(number) ? number : integer;
}

/** Decode a range of bytes as ASCII; null if it contains any other byte. */
function decodeAscii(bytes, start, length) {
  const codes = new Array(length);
  for (let index = 0; index < length; index++) {
    codes[index] = bytes[start + index];
    if (codes[index] >= 0x80) return null;
  }
  return String.fromCharCode(...codes);
}

class Encoder {
  bytes = [];

  writeValue(value) {
    if (value === null || value === undefined) this.bytes.push(0xc0);
    else if (typeof value === "boolean") this.bytes.push(value ? 0xc3 : 0xc2);
    else if (typeof value === "bigint" || Number.isSafeInteger(value)) this.#writeInteger(value);
    else if (typeof value === "number") this.#writeFloat(value);
    else if (typeof value === "string") this.#writeString(value);
    else if (value instanceof Uint8Array) this.#writeBinary(value);
    else if (Array.isArray(value)) this.#writeArray(value);
    else if (Object.getPrototypeOf(value) === Object.prototype) this.#writeMap(value);
    else throw new TypeError(`cannot encode ${String(value)} as MessagePack`);
  }

  /** Write a type byte, followed by the last `size` bytes of `scratch`. */
  #writeScratch(type, size) {
    this.bytes.push(type);
    for (let index = 8 - size; index < 8; index++) this.bytes.push(scratch.getUint8(index));
  }

  /** Write an integer or a length in the smallest of `sizes` that holds it. Their type bytes count up from `firstType`. */
  #writeSized(firstType, sizes, value) {
    const index = sizes.findIndex((size) => -(256 ** size / 2) <= value && value < 256 ** size);
    if (index < 0) throw new RangeError(`${value} is outside the range of MessagePack integers`);
    scratch.setBigUint64(0, BigInt(value)); // a negative value wraps around to its two's complement
    this.#writeScratch(firstType + index, sizes[index]);
  }

  #writeInteger(value) {
    if (value >= -32 && value < 128) this.bytes.push(Number(value) & 0xff);
    else this.#writeSized(value < 0 ? 0xd0 : 0xcc, [1, 2, 4, 8], value);
  }

  #writeFloat(value) {
    scratch.setFloat64(0, value);
    this.#writeScratch(0xcb, 8);
  }

  #writeString(text) {
    const utf8 = ASCII_TEXT.test(text) ? text.split("").map((letter) => letter.charCodeAt(0)) : utf8Encoder.encode(text);
    if (utf8.length < 32) this.bytes.push(0xa0 + utf8.length);
    else this.#writeSized(0xd9, [1, 2, 4], utf8.length);
    for (const byte of utf8) this.bytes.push(byte);
  }

  #writeBinary(data) {
    this.#writeSized(0xc4, [1, 2, 4], data.length);
    for (const byte of data) this.bytes.push(byte);
  }

  #writeArray(items) {
    if (items.length < 16) this.bytes.push(0x90 + items.length);
    else this.#writeSized(0xdc, [2, 4], items.length);
    for (const item of items) this.writeValue(item);
  }

  #writeMap(map) {
    const keys = Object.keys(map);
    if (keys.length < 16) this.bytes.push(0x80 + keys.length);
    else this.#writeSized(0xde, [2, 4], keys.length);
    for (const key of keys) {
      this.#writeString(key);
      this.writeValue(map[key]);
    }
  }
}
