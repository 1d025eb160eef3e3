// Names the objects that Kubernetes stores as protobuf: `k8s\0`, and then a `runtime.Unknown`.

/** @import { Bytes } from "./bytes.js" */

const MAGIC = "k8s\0";
/** The most bytes of a kind or a name. Kubernetes allows 253. */
const MAX_NAME_BYTES = 256;

/**
 * Returns the first length-delimited field with a number. It is empty if the message lacks it, or is malformed.
 * @param {Bytes} message
 * @param {number} number
 * @returns {Bytes}
 */
function field(message, number) {
  let at = 0;
  /** Returns `NaN` after the end. */
  const varint = () => {
    for (let [value, unit] = [0, 1]; ; unit *= 128) {
      const byte = message.charCodeAt(at++);
      value += (byte % 128) * unit;
      if (!(byte >= 128)) return value;
    }
  };
  while (at < message.length) {
    const tag = varint();
    const length = tag % 8 === 2 ? varint() : tag % 8 === 0 ? varint() * 0 : { 1: 8, 5: 4 }[tag % 8];
    if (length === undefined || !(at + length <= message.length)) break;
    if (tag === number * 8 + 2) return message.slice(at, at + length);
    at += length;
  }
  return "";
}

/**
 * Returns the type and the name of an object, or `undefined` for any other value.
 * @param {Bytes} value
 */
export function kubernetesObject(value) {
  if (!value.startsWith(MAGIC)) return undefined;
  const unknown = value.slice(MAGIC.length);
  // Each stored type has its `ObjectMeta` as the first field.
  const [type, meta] = [field(unknown, 1), field(field(unknown, 2), 1)];
  /** @type {(message: Bytes, number: number) => Bytes} */
  const text = (message, number) => field(message, number).slice(0, MAX_NAME_BYTES);
  const object = { apiVersion: text(type, 1), kind: text(type, 2), name: text(meta, 1), namespace: text(meta, 3) };
  return object.kind ? object : undefined;
}
