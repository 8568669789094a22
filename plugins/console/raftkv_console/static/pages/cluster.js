// The Cluster page: overall health, members, load, and the doctor's findings.

import { get } from "../lib/api.js";
import { fromText, shellWord } from "../lib/bytes.js";
import { el, fill, update } from "../lib/dom.js";
import { count, number, size, span } from "../lib/format.js";
import { hasToken, me } from "../lib/session.js";
import { graph, WINDOW_MS } from "../parts/graph.js";
import { icon } from "../parts/icons.js";
import { keepFresh } from "../parts/outcomes.js";
import {
  badge,
  card,
  command,
  facts,
  heading,
  input,
  labelled,
  muted,
  notice,
  prose,
  table,
  tableRow,
} from "../parts/widgets.js";

const VERDICTS = {
  ok: "The cluster is healthy",
  warning: "The cluster needs attention",
  critical: "The cluster is in trouble",
};
const SEVERITIES = { critical: "Critical", warning: "Warning", note: "Note" };

/** Recent status responses with their times. Kept at module level, so that the graphs survive navigation. */
let samples = [];

/** Fetches the status that needs no `metrics` permission, and returns it in the format of `/v1/cluster`. */
async function readBasics(signal) {
  const [status, { members }] = await Promise.all([get("/v1/status", {}, signal), get("/v1/members", {}, signal)]);
  const isTroubled = status.alarms.length > 0 || members.some((member) => member.reachable === false);
  const findings = status.alarms.map((summary) => ({ severity: "warning", summary }));
  return {
    ...status,
    members,
    findings,
    asked: status.node_id,
    state: status.ready ? (isTroubled ? "warning" : "ok") : "critical",
  };
}

/**
 * Returns the mean duration of an operation between two samples in milliseconds, or null if none occurred. `seconds`
 * and `events` name the counters of total time and of operations. Skips members whose counters a restart has reset.
 */
function meanMs(before, after, seconds, events) {
  let [time, number] = [0, 0];
  for (const member of after.members) {
    const old = before.members.find((each) => each.node_id === member.node_id);
    if (old?.answered && member.answered && member.uptime_s >= old.uptime_s && member[events] >= old[events]) {
      time += member[seconds] - old[seconds];
      number += member[events] - old[events];
    }
  }
  return number > 0 ? (1000 * time) / number : null;
}

/**
 * Returns the slowest member's mean fsync time. A mean over all members would hide one slow disk, which also
 * completes the fewest fsyncs.
 */
function slowestFsyncMs(before, after) {
  const means = after.members.map((member) => meanMs(before, { members: [member] }, "sync_s_total", "syncs_total"));
  return means.some((mean) => mean !== null) ? Math.max(...means) : null;
}

function graphs() {
  const series = (measure) => samples.slice(1).map((sample, index) => [sample.time, measure(samples[index], sample)]);
  const writes = series((old, now) => Math.max(0, (1000 * (now.revision - old.revision)) / (now.time - old.time)));
  const latencies = series((old, now) => meanMs(old, now, "commit_s_total", "entries_total"));
  return el(
    "div",
    { class: "graphs" },
    graph("Writes", "a second", writes),
    me.metrics
      ? [graph("Write latency", "ms", latencies), graph("Slowest member's fsync", "ms", series(slowestFsyncMs))]
      : graph(
          "Round trip from this browser",
          "ms",
          series((_old, now) => now.tookMs),
        ),
  );
}

function isAway(member) {
  return member.reachable === false && !member.answered;
}

function backupState({ unsaved_s, full_age_s }) {
  if (full_age_s === null) return "none yet";
  return unsaved_s ? `${span(Math.max(1, unsaved_s))} behind` : "up to date";
}

function verdict(cluster) {
  const present = cluster.members.filter((member) => !isAway(member)).length;
  const leader = cluster.leader ? `${cluster.leader} leads` : "no member leads";
  return el(
    "section",
    { class: `card verdict ${cluster.state}` },
    icon(cluster.state),
    el(
      "div",
      { role: "status" },
      el("h2", {}, el("span", { class: "if-stale" }, "Last known: "), VERDICTS[cluster.state]),
      el("p", { class: "muted" }, `${present} of ${count(cluster.members.length, "member")} up, ${leader}.`),
    ),
    facts([
      ["Keys", Number.isFinite(cluster.keys) && number(cluster.keys)],
      ["Revision", String(cluster.revision)],
      ["Term", String(cluster.term)],
      ["Backups", cluster.backups && backupState(cluster.backups)],
    ]),
  );
}

function stateOf(member) {
  if (isAway(member)) return badge("unreachable", "critical");
  if (member.ready === false) return badge("not ready", "warning");
  if (member.space_low) return badge("disk full", "critical");
  if (member.impairment) return badge(`impaired: ${member.impairment.reason.replaceAll("_", " ")}`, "warning");
  return member.answered || member.reachable ? badge("up", "ok") : badge("unknown");
}

function copyOf({ node_id, copy }) {
  if (copy.lacking_bytes) return badge(`no space for a snapshot: ${size(copy.lacking_bytes)} missing`, "critical");
  const pace = copy.left_s === null ? "" : `, ${size(copy.rate_bytes)}/s, ${span(copy.left_s)} left`;
  return [
    el("progress", { max: copy.total_bytes, value: copy.done_bytes, "aria-label": `Snapshot for ${node_id}` }),
    " ",
    muted(`${size(copy.done_bytes)} of ${size(copy.total_bytes)}${pace}`),
  ];
}

function membersTable({ members, asked }) {
  const titles = ["Member", "State", "Role", "Lag", ...(me.metrics ? ["Disk", "Release", "Up for"] : [])];
  const rows = members.map((member) => {
    const cells = [
      [el("strong", {}, member.node_id), " ", muted(member.address), member.node_id === asked && badge("this node")],
      stateOf(member),
      member.role === "leader" ? badge("leader", "note") : member.role,
      member.copy ? copyOf(member) : member.lag !== null && count(member.lag, "entry", "entries"),
      member.answered && [
        `${size(member.used_bytes)} used `,
        member.free_bytes !== null && muted(`${size(member.free_bytes)} free`),
      ],
      member.release,
      member.answered && span(member.uptime_s),
    ];
    return tableRow(
      titles,
      cells.slice(0, titles.length).map((cell) => cell || muted("–")),
    );
  });
  return table(titles, el("tbody", {}, rows), "members");
}

/** Renders a finding's command. One that removes a member is the last resort of its remedy, and says so. */
function labelledCommand(text) {
  const removesMember = /^raftkv members (replace|remove) /.test(text);
  const label = removesMember ? "Only if that member or its data cannot be brought back, run:" : "Run:";
  return [el("p", { class: "later" }, label), command(text)];
}

function findingsCard({ findings }) {
  const nothing = me.metrics
    ? notice("ok", "The doctor found nothing")
    : notice(
        "note",
        "Your token sees only the basics",
        el("p", {}, "Disks, releases, latencies and the doctor's findings need the permission metrics."),
      );
  const each = findings.map((finding) =>
    notice(
      finding.severity,
      [el("span", { class: "spoken" }, `${SEVERITIES[finding.severity]}: `), prose(finding.summary)],
      finding.remedy && el("p", {}, prose(finding.remedy)),
      finding.command && labelledCommand(finding.command),
    ),
  );
  return card("Findings", null, each, !(each.length && me.metrics) && nothing);
}

/**
 * Renders the card with the backup command, which needs the management listener's URL. `bound` is that URL, if the
 * node has such a listener. The node reports it only to admins, so other users must type it.
 */
function backupCard(bound = "") {
  if (!bound && me.admin)
    return card("Backup", muted("This node has no management listener. Use raftkv backup --config on its host"));
  const address = input({
    class: "key",
    value: bound.replace(/\/\/(0\.0\.0\.0|\[::\]):/, `//${location.hostname}:`),
  });
  const isLocal = (url) => /\/\/(127\.|localhost:|\[::1\])/.test(url);
  const where =
    isLocal(bound) && !isLocal(location.href)
      ? "Run it on this node's host: the listener is on loopback"
      : "All keys and their history, while the cluster serves";
  const line = el("div", { class: "field wide" });
  const draw = () => {
    const words = ['raftkv backup "$(date +%F).backup" --url', shellWord(fromText(address.value || "URL"))];
    const files = [
      hasToken() && `--token-file ${me.admin ? "admin" : "backup"}.token`,
      address.value.startsWith("https:") && "--ca-file ca.pem",
    ];
    fill(line, command([...words, ...files].filter(Boolean).join(" ")));
  };
  address.addEventListener("input", draw);
  draw();
  const fields = el("div", { class: "padded fields" }, labelled("Management listener of any node", address), line);
  return card("Backup", muted(where), fields);
}

export async function clusterPage(root, _parameters, signal) {
  const [problem, body] = [el("div"), el("div", { class: "stack ages" })];
  root.append(heading("Cluster"), problem, body);

  async function refresh() {
    const began = performance.now();
    const cluster = await (me.metrics ? get("/v1/cluster", {}, signal) : readBasics(signal)).catch((error) => {
      body.classList.remove("current");
      throw error;
    });
    // A node that cannot serve keys still reports the cluster's present state.
    body.classList.add("current");
    const time = performance.now();
    samples = [...samples.filter((old) => time - old.time < WINDOW_MS), { ...cluster, time, tookMs: time - began }];
    const [members, findings] = [card("Members", null, membersTable(cluster)), findingsCard(cluster)];
    update(
      body,
      verdict(cluster),
      cluster.state === "ok" ? [graphs(), members, findings] : [findings, members, graphs()],
    );
  }

  await refresh();
  if (me.backup) root.append(backupCard(samples.at(-1).management_url));
  keepFresh(problem, refresh, signal);
}
