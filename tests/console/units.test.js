// Tests the console's pure functions, the parsers with random input too.

import assert from "node:assert/strict";
import { test } from "node:test";

import { indentJson, isText, keyText, read, utf8, write } from "../../src/console/bytes.js";
import { count, leaseId } from "../../src/console/format.js";
import { below, clip, END, fromFields, only, toFields } from "../../src/console/ranges.js";
import { percentile, total, Traffic } from "../../src/console/traffic.js";

const ROUNDS = 5_000;
let seed = Number(process.env.SEED ?? 1);

/** @param {number} limit */
const random = (limit) => (seed = (seed * 48271) % 2147483647) % limit;
/** @type {(parts: string[]) => string} */
const mix = (parts) => Array.from({ length: random(8) }, () => parts[random(parts.length + 3)] ?? String.fromCharCode(random(256))).join("");

test("all bytes read back from every notation", () => {
  const texts = ["\\", "\\x41", " ", "\r\n", "\t", "\0", "ö", "\ufeff", "\u202e", "\u200d", "😀", "\u0085", "\ufffd"];
  const parts = [...texts.map(utf8), "\xed\xa0\x80", "\xc0\x80", "\xf4\x90\x80\x80", "\xe2\x82"];
  for (let round = 0; round < ROUNDS; round++) {
    const bytes = mix(parts);
    assert.equal(read(keyText(bytes), "escaped"), bytes);
    assert.doesNotMatch(keyText(bytes), /\p{C}|^\s|\s$/u);
    assert.equal(read(write(bytes, "escaped"), "escaped"), bytes);
    assert.doesNotMatch(write(bytes, "escaped"), /[\r\0]/);
    assert.equal(read(write(bytes, "hex"), "hex"), bytes);
    if (isText(bytes)) assert.equal(read(write(bytes, "text"), "text"), bytes);
    else assert.throws(() => write(bytes, "text"), SyntaxError);
  }
});

test("any typed text gives bytes or a syntax error", () => {
  for (let round = 0; round < ROUNDS; round++) {
    const text = mix(["\\", "\\x", "f", "0", " ", "\n", "\ud800", "😀"]);
    for (const notation of /** @type {const} */ (["text", "escaped", "hex"])) {
      try {
        assert.doesNotMatch(read(text, notation), /[^\0-\xff]/);
      } catch (error) {
        if (!(error instanceof SyntaxError)) throw error;
      }
    }
  }
  for (const text of ["\\", "\\q", "\\x4", "\\xzz"]) assert.throws(() => read(text, "escaped"), SyntaxError);
  for (const text of ["a", "a b", "0x41"]) assert.throws(() => read(text, "hex"), SyntaxError);
});

test("the largest value reads back", () => {
  const value = utf8("ö😀a".repeat(200_000));
  assert.ok(read(write(value, "text"), "text") === value && read(write(`${value}\xff`, "escaped"), "escaped") === `${value}\xff`);
});

test("64-bit integers keep their digits", () => {
  assert.equal(count("9223372036854775807"), "9,223,372,036,854,775,807");
  assert.equal(leaseId("-2"), "fffffffffffffffe");
  assert.equal(indentJson('{"a" :[9007199254740993, {}],"b":"x, \\"{"}'), '{\n  "a": [\n    9007199254740993,\n    {}\n  ],\n  "b": "x, \\"{"\n}');
});

test("ranges are cut to a prefix, and do not overlap", () => {
  assert.deepEqual([below(""), below("a\xff"), below("\xff")].map((it) => it.end), [END, "b", END]);
  const ranges = [below("b"), only("a1"), below("b1"), { start: "b5", end: END }];
  assert.deepEqual(clip(ranges, { start: "a", end: "d" }), [only("a1"), below("b"), { start: "c", end: "d" }]);
  for (const range of ranges) assert.deepEqual(fromFields(toFields(range)), range);
});

test("rates come from two reports of one process", () => {
  const traffic = new Traffic();
  /** @type {(ms: number, fast: number, slow: number) => void} */
  const report = (ms, fast, slow) => {
    const calls = [{ max_us: "100", reads: String(fast) }, { max_us: "300", reads: String(slow) }];
    traffic.add([{ node_id: "1", name: "", client_url: "", report: { version: "", role: "", uptime_ms: String(ms), calls } }], 0);
  };
  report(9_000, 10, 10);
  report(11_000, 30, 70);
  // The member has restarted.
  report(1_000, 1, 1);
  assert.equal(traffic.samples.length, 1);
  const buckets = traffic.samples[0]?.buckets ?? [];
  assert.deepEqual([total(buckets, "reads"), percentile(buckets, "reads", 0.625), percentile(buckets, "writes", 0.5)], [40, 200, undefined]);
});
