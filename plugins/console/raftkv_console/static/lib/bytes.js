// Keys and values are bytes. Here they are "byte strings": each character stands for one byte, so they can be
// sliced, and sort in the store's order. `textOf` and `shown` convert them to text for display.

const decoder = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });
const CHUNK_BYTES = 8192;
const SEQUENCE = /[\xc2-\xdf][\x80-\xbf]|[\xe0-\xef][\x80-\xbf]{2}|[\xf0-\xf4][\x80-\xbf]{3}|[\x80-\xff]/g;
const SPELLS_ESCAPE = /\\(?=x[0-9a-f]{2})/g;
const INVISIBLE = /[\p{Cc}\p{Cf}\p{Zl}\p{Zp}]/gu;
const SPACE_AT_EDGE = /(?<=^|\/)\s+|\s+(?=$|\/)/g;

export function fromArray(array) {
  let bytes = "";
  for (let at = 0; at < array.length; at += CHUNK_BYTES) {
    bytes += String.fromCharCode.apply(null, array.subarray(at, at + CHUNK_BYTES));
  }
  return bytes;
}

export function toArray(bytes) {
  const array = new Uint8Array(bytes.length);
  for (let at = 0; at < bytes.length; at++) array[at] = bytes.charCodeAt(at);
  return array;
}

export function fromText(text) {
  return fromArray(new TextEncoder().encode(text));
}

/** Decodes a byte string as UTF-8. Returns null if it is invalid. */
export function textOf(bytes) {
  try {
    return decoder.decode(toArray(bytes));
  } catch {
    return null;
  }
}

/** Returns the field `name` or `name_base64` of an API response as a byte string. */
export function field(row, name) {
  return name in row ? fromText(row[name]) : atob(row[`${name}_base64`] ?? "");
}

export function hex(character) {
  return character.charCodeAt(0).toString(16).padStart(2, "0");
}

/**
 * Formats a byte string as one line of text. Escapes invalid UTF-8, invisible characters, and spaces at either end of
 * a path segment, which could make one key look like another.
 */
export function shown(bytes) {
  const plain = bytes.replace(SPELLS_ESCAPE, escaped);
  const text = textOf(plain) ?? plain.replace(SEQUENCE, (part) => textOf(part) ?? escaped(part));
  return visible(text).replace(SPACE_AT_EDGE, (spaces) => escaped(fromText(spaces)));
}

export function visible(text) {
  return text.replace(INVISIBLE, (character) => escaped(fromText(character)));
}

function escaped(bytes) {
  return [...bytes].map((byte) => `\\x${hex(byte)}`).join("");
}

export function percentEncoded(bytes) {
  return bytes.replace(/[^\w.~-]/g, (byte) => `%${hex(byte).toUpperCase()}`);
}

export function percentDecoded(text) {
  return fromText(text).replace(/%([0-9a-f]{2})/gi, (_all, digits) =>
    String.fromCharCode(Number.parseInt(digits, 16)),
  );
}

/** Quotes any byte string as a single shell argument. */
export function shellWord(bytes) {
  if (/^[\w./:-]+$/.test(bytes)) return bytes;
  const text = textOf(bytes);
  if (text !== null && text === visible(text)) return `'${text.replaceAll("'", "'\\''")}'`;
  return `$'${bytes.replace(/[^\w./:-]/g, escaped)}'`;
}
