// Sets, gets and conditionally writes a key, and watches another one expire.

import { once } from "node:events";
import { Etcd3 } from "etcd3";

/** @type {(client: Etcd3, key: string) => Promise<void>} */
async function readAndWrite(client, key) {
  await client.put(key).value("hello");
  const [found] = (await client.get(key).exec()).kvs;
  if (!found) throw new Error("another client deleted the key");
  console.log(`get: ${found.value}`);

  // Writes only if the key still has the revision that was read, so the second attempt fails.
  for (const value of ["hi", "hey"]) {
    const txn = await client.if(key, "Mod", "==", found.mod_revision).then(client.put(key).value(value)).commit();
    console.log(`set ${value}: ${txn.succeeded ? "written" : "conflict"}`);
  }
}

/** @type {(client: Etcd3, key: string) => Promise<void>} */
async function watchExpiry(client, key) {
  const watcher = await client.watch().key(key).create();
  watcher.on("put", ({ value }) => console.log(`watch: ${value}`));
  const deleted = once(watcher, "delete");

  // The key is deleted with its lease, after 2 seconds. By default, this library renews a lease.
  await client.lease(2, { autoKeepAlive: false }).put(key).value("alive");
  await deleted;
  console.log("watch: expired");
  await watcher.cancel();
}

const client = new Etcd3({ hosts: (process.env.MOKV_ENDPOINTS ?? "127.0.0.1:8400").split(",") });
try {
  await readAndWrite(client, "example/greeting");
  await watchExpiry(client, "example/session");
} finally {
  client.close();
}
