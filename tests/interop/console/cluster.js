// Runs servers on loopback, and calls their gateway.

import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { closeSync, openSync, rmSync } from "node:fs";
import { request as httpRequest } from "node:http";
import { connect, createServer } from "node:net";
import { text } from "node:stream/consumers";
import { setTimeout as sleep } from "node:timers/promises";
import { promisify } from "node:util";

export const { MOKV = "", WORK = "" } = process.env;
const { FIRST_PORT, PORT_COUNT } = process.env;
/** The time after which a wait counts as hung. */
export const PATIENCE_MS = 90_000;

/**
 * Repeats a check until it does not throw.
 * @template T
 * @param {() => T | Promise<T>} check
 */
export async function eventually(check) {
  for (const deadline = Date.now() + PATIENCE_MS; ; await sleep(100)) {
    try {
      return await check();
    } catch (error) {
      if (Date.now() > deadline) throw error;
    }
  }
}

/**
 * Runs a command of mokv, and returns its output.
 * @param {string[]} args
 */
export const mokv = async (...args) => (await promisify(execFile)(MOKV, args)).stdout;

let takenPorts = 0;

/** Returns the first of two free ports. It takes those that `run` has reserved in turn. */
export async function freePorts() {
  for (;;) {
    const port = Number(FIRST_PORT) + (takenPorts % Number(PORT_COUNT));
    takenPorts += 2;
    const servers = [port, port + 1].map((it) => createServer().listen(it, "127.0.0.1"));
    const results = await Promise.allSettled(servers.map((server) => once(server, "listening")));
    await Promise.all(servers.map((server) => new Promise((resolve) => server.close(resolve))));
    if (results.every((it) => it.status === "fulfilled")) return port;
  }
}

/** A process of mokv, with a log and a data directory under its name. */
export class Process {
  /** @type {import("node:child_process").ChildProcess | undefined} */
  #child;

  /**
   * @param {string} name
   * @param {number} port
   * @param {string[]} args
   */
  constructor(name, port, args) {
    this.name = name;
    this.url = `http://127.0.0.1:${port}`;
    this.args = [...args, `--data-dir=${WORK}/${name}`];
    this.log = `${WORK}/${name}.log`;
    process.on("exit", () => this.#child?.kill("SIGKILL"));
  }

  start() {
    const log = openSync(this.log, "a");
    this.#child = spawn(MOKV, this.args, { stdio: ["ignore", log, log] });
    closeSync(log);
    return this;
  }

  /** @param {NodeJS.Signals} signal */
  signal(signal) {
    this.#child?.kill(signal);
  }

  /** @param {NodeJS.Signals} signal */
  async kill(signal = "SIGKILL") {
    if (this.#child?.kill(signal)) await once(this.#child, "exit");
  }

  async remove() {
    await this.kill();
    rmSync(`${WORK}/${this.name}`, { recursive: true, force: true });
  }

  /**
   * @param {string} path
   * @param {object} request
   * @returns {Promise<any>}
   */
  async call(path, request = {}, token = "") {
    // `fetch` takes too much CPU time to write a million keys.
    const options = { method: "POST", headers: token ? { Authorization: token } : {}, timeout: PATIENCE_MS };
    const sent = httpRequest(`${this.url}/v3/${path}`, options).end(JSON.stringify(request));
    sent.on("timeout", () => sent.destroy(new Error(`${path}: no answer`)));
    const response = await new Promise((resolve, reject) => sent.on("response", resolve).on("error", reject));
    const body = await text(response);
    if (response.statusCode !== 200) throw new Error(`${path}: ${body}`);
    return JSON.parse(body);
  }

  /**
   * Reads and writes keys on one connection, a call at a time, until `signal` aborts. A bare socket leaves the CPU to the servers.
   * @param {AbortSignal} signal
   */
  async load(signal) {
    const socket = connect({ host: "127.0.0.1", port: Number(new URL(this.url).port), noDelay: true });
    for (let round = 0; !signal.aborted; round++) {
      const key = btoa(`load/${Math.floor(Math.random() * 100_000)}`);
      const [path, body] = round % 4 ? ["range", JSON.stringify({ key })] : ["put", JSON.stringify({ key, value: btoa("v".repeat(200)) })];
      socket.write(`POST /v3/kv/${path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: ${body.length}\r\n\r\n${body}`);
      // The small body may come after its head.
      for (let segment = ""; !segment.trimEnd().endsWith("}"); ) segment = String(await once(socket, "data"));
    }
    socket.destroy();
  }
}

/**
 * Starts a cluster, and waits until all members serve.
 * @param {string[]} names
 * @param {string[]} flags
 */
export async function startCluster(names, ...flags) {
  const ports = await Promise.all(names.map(async () => ({ port: await freePorts(), metrics: await freePorts() })));
  const seeds = ports.map(({ port }) => `127.0.0.1:${port + 1}`);
  const members = ports.map(({ port, metrics }, at) => {
    const own = [`--node-name=${names[at]}`, `--rpc-port=${port}`, `--bind-addr=${seeds[at]}`, `--metrics-port=${metrics}`];
    const cluster = [`--start-join-addrs=${seeds}`, names.length > 1 ? `--bootstrap-expect=${names.length}` : "--bootstrap"];
    return new Process(names[at] ?? "", port, ["serve", ...own, ...cluster, ...flags]).start();
  });
  for (const member of members) await eventually(() => member.call("kv/range", { key: "AA==" }));
  return members;
}
