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
// A restore raises the revision by at least this much.
const BUMP = 1e9;

const [address, ...hosts] = process.argv.slice(2);
let client = new Etcd3({ hosts });
let election = client.election("node", TTL_S);
const words = ["first"];
/** @type {import("etcd3").ElectionObserver | undefined} */
let observer;
/** @type {(() => void) | undefined} */
let resignLeader;
/** @type {Set<(error?: Error) => void>} */
const resignations = new Set();

function campaign() {
  const candidate = election.campaign("[]");
  let hasEnded = false;

  /** @param {Error} [error] */
  function resign(error) {
    // A lost lease also fails the calls that use it, so a campaign can report several errors.
    if (hasEnded) return;
    hasEnded = true;
    resignations.delete(resign);
    if (error) console.error("the campaign failed:", error.message);
    if (resignLeader === resign) resignLeader = undefined;
    candidate.resign().catch(console.error);
    setTimeout(campaign, RETRY_MS);
  }

  resignations.add(resign);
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

// The library forgets a watch that has ended as compacted, and then cancels it. If another watch is open by chance, the
// response to that cancellation throws, on etcd too. A supervisor would restart the program; this does the same but keeps
// the words. Without the response, the library would wait in silence, and the check would fail.
process.on("uncaughtException", async (error) => {
  console.error(error);
  if (!error.message.startsWith("Failed to find watcher")) process.exit(1);

  client = new Etcd3({ hosts });
  election = client.election("node", TTL_S);
  const { header } = await client.get("any").exec();
  if (Number(header.revision) < BUMP) process.exit(1);

  resignations.forEach((resign) => resign(error));
  observe();
});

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
