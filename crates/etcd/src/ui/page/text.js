// Numbers, times and bytes as text.

/** @param {number} value */
export const number = (value) => value.toLocaleString("en");
/** @param {number} value @param {string} one @param {string} [many] */
export const count = (value, one, many = `${one}s`) =>
  `${number(value)} ${value === 1 ? one : many}`;
/** @param {number} value */
const rounded = (value) => number(value < 100 ? Number(value.toPrecision(2)) : Math.round(value));
/** @param {number} value */
export const rate = (value) => `${rounded(value)}/s`;
/** @param {number} time */
export const clock = (time) => new Date(time).toLocaleTimeString("en-GB");
/** @param {string[]} names */
export const listed = (names) => new Intl.ListFormat("en-GB").format(names);

/** @param {number} bytes */
export function size(bytes) {
  const power = Math.min(4, Math.floor(Math.log2(Math.max(1, bytes)) / 10));
  return `${rounded(bytes / 1024 ** power)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

/** @param {number} ms */
export function latency(ms) {
  if (ms < 1) return `${rounded(ms * 1000)} µs`;
  return ms < 1000 ? `${rounded(ms)} ms` : `${rounded(ms / 1000)} s`;
}

/** @param {number} ms */
export function duration(ms) {
  const seconds = Math.max(0, Math.round(ms / 1000));
  if (seconds < 120) return `${seconds} s`;
  if (seconds < 7200) return `${Math.round(seconds / 60)} min`;
  if (seconds < 172_800) return `${Math.round(seconds / 3600)} h`;
  return `${number(Math.round(seconds / 86_400))} days`;
}

/** @param {number} value @param {number} digits */
export const hex = (value, digits) => value.toString(16).padStart(digits, "0");

/** @param {string} text */
export const bytesOf = (text) =>
  Array.from(new TextEncoder().encode(text), (byte) => String.fromCharCode(byte)).join("");

// `null` if the bytes are not UTF-8.
/** @param {string} bytes */
export function textOf(bytes) {
  const decoder = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });
  try {
    return decoder.decode(Uint8Array.from(bytes, (byte) => byte.charCodeAt(0)));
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

// Control characters, and those that hide or reorder text: one key could pass for another.
export const INVISIBLE =
  // eslint-disable-next-line no-control-regex
  /[\0-\x08\x0b-\x1f\x7f-\x9f\u061c\u200b\u200e\u200f\u2028-\u202e\u2060-\u2069\ufeff]/g;

/** @param {string} character */
export function escaped(character) {
  const code = character.charCodeAt(0);
  return code < 256 ? `\\x${hex(code, 2)}` : `\\u${hex(code, 4)}`;
}

/** @param {string} bytes */
export const visible = (bytes) =>
  (textOf(bytes) ?? bytes.replace(/[\x80-\xff]/g, escaped)).replace(INVISIBLE, escaped);

/** @param {string} bytes */
export const oneLine = (bytes) => visible(bytes).replace(/[\t\n]/g, escaped);

// Cuts before a byte that starts a character of UTF-8.
/** @param {string} bytes @param {number} length */
export function beginning(bytes, length) {
  if (bytes.length <= length) return bytes;
  return bytes.slice(0, length).replace(/[\xc0-\xff][\x80-\xbf]{0,3}$/, "") + bytesOf("…");
}

// Kubernetes' protobuf begins with this, and then names the object's API version and kind.
export const KUBERNETES_MAGIC = "k8s\0";
// eslint-disable-next-line no-control-regex
const KUBERNETES_TYPE = /^k8s\0\n[^]\n[^]([\w./-]+)\x12[^](\w+)/;

/** @param {string} bytes */
export function preview(bytes) {
  const [, version, kind] = bytes.slice(0, 256).match(KUBERNETES_TYPE) ?? [];
  if (kind) return `(${size(bytes.length)}, ${kind} of ${version})`;
  const shown = beginning(bytes, 120);
  if (textOf(shown) === null || shown.includes("\0")) return `(${size(bytes.length)}, binary)`;
  return visible(shown).replace(/\s+/g, " ");
}
