// Shows the members and their traffic, and the state of the connection.

import { showDisconnected, showFindings } from "./banner.js";
import { byId, describe, emptyRow, fact, h, nameLabel, numberCell, show } from "./dom.js";
import { count, duration, int, latency, rate, revisionText, size } from "./format.js";
import { call, Code, hasCode, repeat } from "./gateway.js";
import { alarmsOf, findings, isUp, spareVoters } from "./health.js";
import { plot } from "./plot.js";
import { awaitsLogin } from "./session.js";
import { percentile, total, Traffic } from "./traffic.js";

/** @import { Member, Overview, Report } from "./gateway.js" */
/** @import { Kind, Rates } from "./traffic.js" */

const INTERVAL_MS = 1_000;
/** A member that has not answered for this long may be frozen. It waits only half a second for the others. */
const LATE_MS = 3_000;
/** Keys may take this share of the memory limit. */
const SCARCE = 7 / 8;
/** The alert `MokvDiskFilling` begins at this share of a disk. */
const FILLING = 4 / 5;
/** @type {Record<string, string>} */
const ROLE_TONES = { leader: "accent", follower: "good", "non-voter": "good" };
/** @type {Record<string, string>} */
const ALARM_LABELS = { memory: "memory full", disk: "disk full", "quota-bytes": "quota-bytes reached" };

const traffic = new Traffic();
/** @type {Overview | undefined} */
let latest;
/** The time of day at which it arrived. */
let latestAt = "";

/**
 * Links to the console of another member. An address that is no URL of HTTP stays text.
 * @type {(member: Member, label: Node | string) => Node | string}
 */
function consoleLink({ client_url = "" }, label) {
  return /^https?:\/\/[\w.:[\]-]+$/.test(client_url) ? h("a", { href: `${client_url}/ui/` }, label) : label;
}

/** @param {Report} report */
function memory({ memory_bytes = "0", max_memory_bytes = "0" }) {
  const [used, limit] = [Number(memory_bytes), Number(max_memory_bytes)];
  return [
    h("progress", { value: used, max: limit, class: used > limit * SCARCE && "warn", "aria-hidden": "true" }),
    h("span", {}, size(used), h("span", { class: "muted" }, ` of ${size(limit)}`)),
  ];
}

/**
 * Shows the use of a member's file system, and the size of the member's files.
 * @param {Report} report
 */
function disk({ data_bytes, disk_bytes, free_disk_bytes = "0" }) {
  if (!data_bytes) return [h("span", { class: "muted" }, "–")];
  const [all, free] = [Number(disk_bytes ?? 0), Number(free_disk_bytes)];
  return [
    all > 0 && h("progress", { value: all - free, max: all, class: all - free > all * FILLING && "warn", title: `File system size: ${size(all)}` }),
    h("span", {}, all > 0 && `${size(free)} free, `, h("span", { class: "muted" }, `files ${size(Number(data_bytes))}`)),
  ];
}

/** @type {(member: Member, overview: Overview, leader: Member | undefined) => Element} */
function memberRow(member, overview, leader) {
  const { node_id, report, progress } = member;
  const rates = traffic.members.get(node_id)?.rates;
  // A new leader knows nothing of a member's log until the member has answered.
  const known = [progress?.match_index, report?.applied_index].flatMap((index) => (index ? [int(index)] : []));
  const lags = leader?.progress ? known.map((index) => int(leader.progress?.match_index) - index) : [];
  const lag = lags.length ? lags.reduce((a, b) => (a < b ? a : b)) : undefined;
  const role = report?.role ?? "unreachable";
  const alarms = [
    ...alarmsOf(report).map((alarm) => h("span", { class: "tag bad" }, nameLabel(ALARM_LABELS[alarm] ?? alarm))),
    report?.unready && h("span", { class: "tag bad", title: report.unready }, "not serving"),
    report?.slow_disk_ms && h("span", { class: "tag warn" }, "slow disk"),
    report?.slow_link_ms && h("span", { class: "tag warn" }, "slow link"),
  ];
  const silence = progress && `no contact with the current leader for ${duration(Number(progress.silent_ms ?? 0) / 1000)}`;
  const own = report && [
    numberCell(rates ? rate(total(rates, "reads")) : "–"),
    numberCell(rates ? rate(total(rates, "writes")) : "–"),
    h("td", {}, ...memory(report)),
    h("td", {}, ...disk(report)),
    h("td", {}, ...(alarms.some(Boolean) ? alarms : [h("span", { class: "muted" }, "none")])),
    numberCell(duration(Number(report.uptime_ms ?? 0) / 1000)),
    numberCell(nameLabel(report.version), "muted"),
  ];
  return h(
    "tr",
    {},
    h("td", { title: `ID ${node_id}${report ? `, applied index ${count(report.applied_index)}` : ""}` }, nameLabel(member.name), node_id === overview.node_id && h("span", { class: "tag" }, "this page")),
    h("td", {}, h("span", { class: `state ${report ? (ROLE_TONES[role] ?? "warn") : "bad"}` }, role)),
    h("td", { class: "mono" }, consoleLink(member, nameLabel(member.client_url?.replace(/^\w+:\/\//, "") ?? "–"))),
    numberCell(lag === undefined ? "–" : count(lag > 0n ? lag : 0n)),
    ...(own ?? [h("td", { colspan: 2 }), h("td", { class: "muted", colspan: 5 }, silence)]),
  );
}

function showPlots() {
  const nowMs = performance.now();
  /** @type {(name: string, tone: string, of: (buckets: Rates[]) => number | undefined) => import("./plot.js").Series} */
  const series = (name, tone, of) => ({ name, tone, points: traffic.samples.map((it) => ({ atMs: it.atMs, value: of(it.buckets) })) });
  /** @type {(title: string, kind: Kind, tone: string) => Element} */
  const latencies = (title, kind, tone) =>
    plot(
      title,
      [series("p50", tone, (it) => percentile(it, kind, 0.5)), series("p99", "warn", (it) => percentile(it, kind, 0.99))],
      { format: latency, minStep: 100, nowMs },
    );
  const rates = [series("reads", "accent", (it) => total(it, "reads")), series("writes", "good", (it) => total(it, "writes"))];
  show(
    "plots",
    plot("Requests per second", rates, { format: rate, minStep: 1, nowMs }),
    latencies("Read latency", "reads", "accent"),
    latencies("Write latency", "writes", "good"),
  );
}

/** @param {Overview} overview */
function showOverview(overview) {
  const members = (overview.members ?? []).toSorted((a, b) => a.name.localeCompare(b.name, "en", { numeric: true }));
  const leader = members.find((member) => member.node_id === overview.leader_id);
  const own = members.find((member) => member.node_id === overview.node_id);
  const answering = members.filter(isUp);
  const spare = spareVoters(overview);
  /** @type {(label: string, value: string) => ReturnType<typeof fact>} */
  const stored = (label, value) => fact(label, overview.recovering ? "–" : value);
  latest = { ...overview, members };
  latestAt = new Date().toLocaleTimeString();
  traffic.add(members, performance.now());
  show(
    "summary",
    leader ? fact("Leader", nameLabel(leader.name)) : fact("Leader", "none", "bad"),
    fact("Members up", `${answering.length} of ${members.length}`, answering.length < members.length ? "warn" : ""),
    fact("Failures tolerated", count(Math.max(spare, 0)), spare > 0 ? "" : spare ? "bad" : "warn"),
    fact("Term", count(overview.term)),
    stored("Revision", revisionText(overview.revision)),
    stored("Oldest revision", revisionText(int(overview.compacted_revision) || 1n)),
    stored("Keys", count(overview.keys)),
    stored("Size", size(Number(overview.size_bytes ?? 0))),
    stored("Leases", count(overview.leases)),
  );
  show("cluster-id", overview.cluster_id && h("span", { class: "mono" }, `cluster ${overview.cluster_id}`));
  const rows = members.map((member) => memberRow(member, overview, leader));
  show("members", ...(rows.length ? rows : [emptyRow(11, "This server has not joined a cluster yet.")]));
  showPlots();
  byId("cluster", Element).classList.remove("stale");
  showFindings(nameLabel(own?.name ?? "joining"), findings(latest));
}

/** @param {unknown} error */
function showFailure(error) {
  if (hasCode(error, Code.DENIED)) {
    byId("cluster", Element).classList.add("stale");
    show("members", emptyRow(11, "You do not have permission to view the members."));
    return showFindings(location.host, []);
  }
  const others = latest?.members?.filter((member) => member.node_id !== latest?.node_id) ?? [];
  const links = others.map((member) => consoleLink(member, nameLabel(member.name)));
  showDisconnected(`${describe(error)} The console keeps retrying${latestAt && `, and shows the state as of ${latestAt}`}.`, links);
}

/** Follows the cluster while the page is open, so that the plots go on behind other views. */
export function followCluster() {
  const step = async () => {
    // The call goes on, so that the page still works over a slow link.
    const timer = setTimeout(() => awaitsLogin() || showFailure(new Error("the member is not responding")), LATE_MS);
    showOverview(await call("mokv/overview", {}).finally(() => clearTimeout(timer)));
  };
  void repeat(INTERVAL_MS, new AbortController().signal, step, showFailure);
}
