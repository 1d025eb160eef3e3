// Runs servers on loopback, and calls their gateway.

import { spawn } from "node:child_process";
import { once } from "node:events";
import { closeSync, openSync, rmSync } from "node:fs";
import { createServer } from "node:net";
import { setTimeout as sleep } from "node:timers/promises";

export const { MOKV = "", WORK = "" } = process.env;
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

/** Returns the first of two free ports. They are below those that the kernel gives to clients. */
export async function freePorts() {
  for (;;) {
    const port = 10_000 + 2 * Math.floor(Math.random() * 5_000);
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
    const headers = token ? { Authorization: token } : undefined;
    const signal = AbortSignal.timeout(PATIENCE_MS);
    const response = await fetch(`${this.url}/v3/${path}`, { method: "POST", body: JSON.stringify(request), headers, signal });
    if (!response.ok) throw new Error(`${path}: ${await response.text()}`);
    return response.json();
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
