// Tests the console's pure functions, the parsers with random input too.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";

import { fileName, indentJson, isCrlf, isText, keyText, previewPieces, read, utf8, visible, write } from "../../../src/console/bytes.js";
import { diff } from "../../../src/console/diff.js";
import { count, fine, leaseId, size } from "../../../src/console/format.js";
import { findings } from "../../../src/console/health.js";
import { kubernetesObject } from "../../../src/console/kubernetes.js";
import { below, clip, END, fromFields, only, toFields } from "../../../src/console/ranges.js";
import { percentile, rank, total, Traffic } from "../../../src/console/traffic.js";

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
    // A text area turns each line break into LF.
    if (isText(bytes)) assert.equal(read(write(bytes, "text").replace(/\r\n?/g, "\n"), "text", isCrlf(bytes)), bytes);
    else assert.throws(() => write(bytes, "text"), SyntaxError);
  }
});

test("a value with CRLF is text, unless its line endings are mixed", () => {
  for (const value of ["\r\n", "a\r\nb", "\xef\xbb\xbfa\r\n\r\n"]) assert.ok(isText(value) && isCrlf(value), value);
  for (const value of ["a\r\nb\n", "\na\r\n", "a\r", "a\r\r\n", "a\r\n\xff"]) assert.ok(!isText(value), value);
});

test("a preview has one line of text, or nothing", () => {
  /** @type {(start: string, isCut?: boolean) => string | undefined} */
  const text = (start, isCut = false) => previewPieces(start, isCut)?.map((piece) => piece.text).join("");
  assert.equal(text("\xef\xbb\xbf [a]\r\n\tdir = C:\\new\n"), "[a] dir = C:\\new");
  assert.equal(text(utf8("à\u202eà")), "à\\xe2\\x80\\xaeà");
  assert.deepEqual([text("a\xe2\x82", true), text("a\xe2\x82"), text("k8s\0"), text("")], ["a", undefined, undefined, ""]);
});

test("a download has the last name of its key", () => {
  const names = { "win/app.ini": "app.ini", "db/host": "host", "a/b/": "b", "/": "value", "größe.txt": "größe.txt", "a\\b:\u202ec": "a_b_c" };
  for (const [key, name] of Object.entries(names)) assert.equal(fileName(utf8(key), "text"), name);
  assert.deepEqual(["a/logo.png", "pods/web-0"].map((key) => fileName(key, "\0")), ["logo.png", "web-0.bin"]);
  assert.equal(fileName(`${"n".repeat(300)}.yaml`, ""), `${"n".repeat(55)}.yaml`);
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

test("a size just below the next unit keeps its last digit", () => {
  assert.deepEqual([1023, 1536, 1_048_566, 1_048_576].map(size), ["1,023 B", "1.5 KiB", "1,023 KiB", "1 MiB"]);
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

test("rows are ranked by their greatest share of a total, or by one rate", () => {
  const loads = { idle: undefined, busy: { calls: 80, bytes: 100 }, large: { calls: 1, bytes: 900 }, slow: { calls: 2, seconds: 0.002 }, faded: { errors: 0.001 } };
  const rows = Object.entries(loads).map(([name, rates]) => ({ name: btoa(name), rates }));
  const totals = { calls: 100, bytes: 1000, seconds: 0.004, errors: 0.001 };
  /** @param {ReturnType<typeof rank>} ranked */
  const texts = (ranked) => ranked.map(({ row, share, leading }) => `${atob(row.name ?? "")} ${share} ${leading ?? "none"}`);
  assert.deepEqual(texts(rank(rows, totals)), ["large 0.9 bytes", "busy 0.8 calls", "slow 0.5 seconds", "faded 0 none", "idle 0 none"]);
  assert.deepEqual(texts(rank(rows, totals, "calls")).slice(0, 3), ["busy 0.8 calls", "slow 0.5 seconds", "large 0.9 bytes"]);
  assert.ok(rank(rows, undefined).every(({ share }) => share === 0 || share === 1));
  assert.deepEqual([0, 0.26, 9.99, 1234.5, 56_789].map(fine), ["0", "0.3", "10", "1,235", "56.8k"]);
});

test("names and messages have no control characters", () => {
  assert.equal(visible("a b\u009b\u202e\u2066ö\ud800"), "a b\\xc2\\x9b\\xe2\\x80\\xae\\xe2\\x81\\xa6ö\ufffd");
});

test("a difference gives both values back, and marks what differs", () => {
  /** @type {(before: string, after: string) => string} */
  const signs = (before, after) => diff(before, after).map((line) => line.sign).join("");
  for (let round = 0; round < ROUNDS; round++) {
    const [before = "", after = ""] = [0, 1].map(() => mix(["a\n", "b\n", "\n", "c", utf8("ö"), utf8("ä")]));
    const lines = diff(before, after);
    const side = (/** @type {string} */ other) => lines.filter((line) => line.sign !== other);
    assert.deepEqual(["+", "-"].map((it) => side(it).map((line) => line.text).join("\n")), [before, after]);
    const unmarked = (/** @type {string} */ other) => side(other).flatMap(({ text, change }) => (change ? [text.slice(0, change[0]), text.slice(change[1])] : []));
    assert.deepEqual(unmarked("+"), unmarked("-"));
  }
  assert.equal(signs("a\nb\nc\nd", "b\nx\nc\ne"), "- + -+");
  assert.deepEqual(diff(utf8("aöb"), utf8("aäb"))[0]?.change, [1, 3]);
  const [many, other] = ["a\n".repeat(300_000), "b\n".repeat(300_000)];
  assert.equal(signs(many, other), `${"-".repeat(300_000)}${"+".repeat(300_000)} `);
});

test("an object of Kubernetes is named, and no other value", () => {
  // The object has a length of two bytes, and a number before its metadata.
  const node = `k8s\0\n\n\n\x02v1\x12\x04Node\x12\x89\x01\x38\x80\x01\n\x04\n\x02n1\x12\x7e${"x".repeat(126)}`;
  assert.deepEqual(kubernetesObject(node), { apiVersion: "v1", kind: "Node", name: "n1", namespace: "" });
  assert.equal(kubernetesObject(node.slice(0, -1))?.name, "");
  for (const value of ["", "k8s\0", "k8s:enc:aescbc:v1:", `k8s\0\n${"\xff".repeat(400)}\x01`, node.slice(1)]) assert.equal(kubernetesObject(value), undefined);
  for (let round = 0; round < ROUNDS; round++) {
    const value = `k8s\0${mix(["\n\x03\x12\x01K", "\n", "\x12", "\x80", "\x01", "\x08"])}`;
    assert.ok(value.includes(kubernetesObject(value)?.kind ?? ""));
  }
});

test("each finding has a remedy, whose section of the runbook exists", () => {
  const [page = "", runbook = ""] = ["src/console/index.html", "docs/runbook.md"].map((it) => readFileSync(new URL(`../../../${it}`, import.meta.url), "utf8"));
  /**
   * Returns the titles for members that are voters (v), learners (l), down (in upper case), or not heard by the leader (s).
   * @type {(kinds: string, overview?: object, more?: object) => string[]}
   */
  const titles = (kinds, overview, more) => {
    const members = [...kinds].map((kind, at) => {
      const report = /[a-z]/.test(kind) ? { version: "", role: "", ...(at ? {} : more) } : undefined;
      return { node_id: `${at}`, name: `n${at}`, client_url: "", is_voter: !/l/i.test(kind), report, progress: { silent_ms: kind === "s" ? "9000" : "0" } };
    });
    const found = findings({ node_id: "0", leader_id: "0", members, ...overview });
    for (const { topic } of found) assert.ok(page.includes(`data-topic="${topic}"`), topic);
    return found.map((it) => it.title);
  };
  for (const kinds of ["vvv", "vvvl", "vvvv"]) assert.deepEqual(titles(kinds), []);
  for (const kinds of ["vvV", "vvs", "vvVl", "vvvV", "vvvVV"]) assert.deepEqual(titles(kinds), ["The cluster cannot tolerate another failure."]);
  for (const kinds of ["vvvvV", "vvvL"]) assert.deepEqual(titles(kinds), ["A member is down."]);
  for (const kinds of ["v", "vvl"]) assert.deepEqual(titles(kinds), ["The cluster cannot tolerate a failure."]);
  assert.deepEqual(["vVVl", "vvV", ""].flatMap((kinds) => titles(kinds, { leader_id: undefined })), ["No quorum.", "No leader.", "No cluster."]);
  const advises = (/** @type {number} */ up) => {
    const members = [0, 1, 2].map((at) => ({ node_id: `${at}`, name: `n${at}`, client_url: "", is_voter: true, report: at < up ? { version: "", role: "" } : undefined }));
    return findings({ node_id: "0", members }).some((it) => it.text.includes("--force-new-cluster"));
  };
  assert.deepEqual([1, 2].map(advises), [true, false]);
  assert.deepEqual(titles("vvv", {}, { certificate_warnings: ["the CA expires"] }), ["A certificate needs renewal."]);
  assert.deepEqual(titles("vvv", {}, { alarms: ["memory"], exceeds_quota: true }), ["Alarm: quota-bytes reached."]);
  const all = titles("vvV", { recovering: true }, { alarms: ["memory", "disk", "corrupt"], slow_disk_ms: "200", slow_link_ms: "300" });
  assert.deepEqual([all.length, all[0], all.at(-1)], [7, "Alarm: data differs between members.", "Slow link."]);
  for (const section of page.match(/Mokv\w+/g) ?? assert.fail("no sections")) assert.ok(runbook.includes(`## ${section}\n`), section);
});
