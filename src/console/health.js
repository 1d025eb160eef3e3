// Finds what is wrong with a cluster, from the overview of one member.

import { visible } from "./bytes.js";
import { latency } from "./format.js";

/** @import { Member, Overview, Report } from "./gateway.js" */
/**
 * @typedef {object} Finding
 * @property {"bad" | "warn"} tone
 * @property {string} title
 * @property {string} text
 * @property {string} topic  The section of the remedies.
 */

/** A member that the leader has not heard for this long counts for no majority. */
const SILENT_MS = 3_000;

/** @type {[alarm: string, title: string, effect: string][]} */
const ALARMS = [
  ["corrupt", "Alarm: data differs between members.", "Reads may return wrong data"],
  ["memory", "Alarm: memory full.", "New values are rejected"],
  ["quota-bytes", "Alarm: quota-bytes reached.", "Puts that add data are rejected"],
  ["disk", "Alarm: disk full.", "New values are rejected"],
];

const list = new Intl.ListFormat("en");

/** Isolates each name, so that one in a right-to-left script does not reorder the sentence. */
const names = (/** @type {Member[]} */ members) => list.format(members.map(({ name }) => visible(name).replace(/.*[^ -~].*/, "\u2068$&\u2069")));

/**
 * Returns the alarms of a member. The server raises `memory` for either limit.
 * @param {Report | undefined} report
 */
export const alarmsOf = (report) => report?.alarms?.map((alarm) => (alarm === "memory" && report.exceeds_quota ? "quota-bytes" : alarm)) ?? [];

/** @param {Member} member */
export const isUp = ({ report, progress }) => Boolean(report) && Number(progress?.silent_ms ?? 0) < SILENT_MS;

/**
 * Returns the number of voters that may fail. It is negative without a majority.
 * @param {Overview} overview
 */
export function spareVoters({ members = [] }) {
  const voters = members.filter((member) => member.is_voter);
  return voters.filter(isUp).length - (Math.floor(voters.length / 2) + 1);
}

/** @type {(overview: Overview) => Finding | undefined} */
function quorumFinding(overview) {
  const { members = [], leader_id } = overview;
  const [voters, down, spare] = [members.filter((it) => it.is_voter), members.filter((it) => !isUp(it)), spareVoters(overview)];
  const up = voters.filter(isUp).length;
  const tally = `${up} of ${voters.length} voters ${up === 1 ? "is responding" : "are responding"}`;
  const silent = down.length ? ` No response from ${names(down)}.` : "";
  if (!members.length) return { tone: "bad", title: "No cluster.", text: "This server has not joined one yet.", topic: "quorum" };
  if (!leader_id) {
    const [title, cause] = spare < 0 ? ["No quorum.", `${tally}, but a quorum requires ${up - spare}`] : ["No leader.", `${tally}, but this member does not know of a leader`];
    const remedy = spare < 0 ? " Start the missing members. If they are permanently lost, run mokv recover on a surviving member, or use --force-new-cluster." : "";
    return { tone: "bad", title, text: `${cause}. Writes and linearizable reads fail.${silent}${remedy}`, topic: "quorum" };
  }
  if (spare <= 0 && up < voters.length) {
    return { tone: "warn", title: "The cluster cannot tolerate another failure.", text: `${tally}.${silent}`, topic: "member" };
  }
  if (spare <= 0) {
    return { tone: "warn", title: "The cluster cannot tolerate a failure.", text: `It has ${up === 1 ? "one voter" : "two voters"}, and fault tolerance requires three.`, topic: "size" };
  }
  if (!down.length) return undefined;
  return { tone: "warn", title: "A member is down.", text: `${tally}, and ${spare} more can fail.${silent}`, topic: "member" };
}

/**
 * Returns the findings, the grave ones first.
 * @param {Overview} overview
 */
export function findings(overview) {
  const { members = [] } = overview;
  /** @type {(Finding | undefined)[]} */
  const all = [quorumFinding(overview)];
  for (const [topic, title, effect] of ALARMS) {
    const raised = members.filter((member) => alarmsOf(member.report).includes(topic));
    if (raised.length) all.push({ tone: "bad", title, text: `${effect} on ${names(raised)}.`, topic });
  }
  if (overview.recovering && members.length) {
    all.push({ tone: "warn", title: "This member is recovering its data.", text: "Reads wait until it has caught up with a leader.", topic: "recovery" });
  }
  // Without a leader, no member serves.
  const unready = members.flatMap((it) => (it.report?.unready && overview.leader_id ? [`${names([it])}: ${visible(it.report.unready)}.`] : []));
  if (unready.length) all.push({ tone: "warn", title: "A member is not serving requests.", text: unready.join(" "), topic: "serving" });
  const certificates = members.flatMap((member) => (member.report?.certificate_warnings ?? []).map((text) => `${names([member])}: ${visible(text)}.`));
  if (certificates.length) all.push({ tone: "warn", title: "A certificate needs renewal.", text: certificates.join(" "), topic: "certificate" });
  const took = (/** @type {string} */ ms) => latency(1000 * Number(ms));
  const disks = members.flatMap((it) => (it.report?.slow_disk_ms ? [`${took(it.report.slow_disk_ms)} on ${names([it])}`] : []));
  if (disks.length) all.push({ tone: "warn", title: "Slow disk.", text: `A durable write took ${list.format(disks)}.`, topic: "slow-disk" });
  const links = members.flatMap((member) => {
    const peer = names(members.filter((it) => it.node_id === member.report?.slow_peer_id)) || "another server";
    return member.report?.slow_link_ms ? [`${took(member.report.slow_link_ms)} between ${names([member])} and ${peer}`] : [];
  });
  if (links.length) all.push({ tone: "warn", title: "Slow link.", text: `A message took ${links.join("; ")}.`, topic: "slow-link" });
  return all.filter((it) => it !== undefined).sort((a, b) => Number(b.tone === "bad") - Number(a.tone === "bad"));
}
