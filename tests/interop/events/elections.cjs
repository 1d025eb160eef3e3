// Runs an election of Node's etcd3 with two candidates and an observer, as a service that programs.py checks.
//
// usage: node elections.cjs LISTEN_ADDRESS ENDPOINT...
//
// PUT /WORD makes the leader resign, and its successor proclaims all words. GET / lists those that the observer has seen.
// After an error, a candidate or the observer begins again, as the library's manual advises.

const { createServer } = require("node:http");
const { Etcd3 } = require("etcd3");

const TTL_S = 20;
const RETRY_MS = 1000;

const [address, ...hosts] = process.argv.slice(2);
const election = new Etcd3({ hosts }).election("node", TTL_S);
const words = ["first"];
/** @type {import("etcd3").ElectionObserver | undefined} */
let observer;
/** @type {(() => void) | undefined} */
let resignLeader;

function campaign() {
  const candidate = election.campaign("[]");
  let hasEnded = false;

  /** @param {Error} [error] */
  function resign(error) {
    // A lost lease also fails the calls that use it, so a campaign can report several errors.
    if (hasEnded) return;
    hasEnded = true;
    if (error) console.error("the campaign failed:", error.message);
    if (resignLeader === resign) resignLeader = undefined;
    candidate.resign().catch(console.error);
    setTimeout(campaign, RETRY_MS);
  }

  candidate.on("error", resign);
  candidate.on("elected", () => {
    if (hasEnded) return;
    resignLeader = resign;
    candidate.proclaim(JSON.stringify(words)).catch(resign);
  });
}

function observe() {
  /** @param {Error} error */
  function retry(error) {
    console.error("the observer failed:", error.message);
    setTimeout(observe, RETRY_MS);
  }

  election.observe().then((started) => (observer = started.on("error", retry)), retry);
}

campaign();
campaign();
observe();

const { hostname, port } = new URL(`http://${address}`);
createServer((request, response) => {
  if (request.method === "GET") {
    response.end(observer?.leader() ?? "[]");
  } else if (resignLeader) {
    words.push(String(request.url).slice(1));
    resignLeader();
    response.end();
  } else {
    response.writeHead(503).end("no candidate is the leader");
  }
}).listen(Number(port), hostname);
