// The details of one lease: its milestones, the lanes of `holdfast timeline`, the lines of `holdfast logs`, and findings.

import { byId, capitalize, element, formatDate, formatDuration, renderList, setText, withCode } from "./dom.js";
import { describeOutcome } from "./events.js";
import { arePortsStale, causeLabel, getLease, isLeaseOpen, listItems, listLeases } from "./state.js";
import { portName, requestRender } from "./state.js";

const MIN_FETCH_INTERVAL_MS = 250;
const AXIS_STEPS = 4;
const LANE_STYLES = [
  [/^mask/, "mask"],
  [/^(containment|link down|error|failed|no heartbeat|no coordinator)/, "down"],
  [/^kept/, "kept"],
];

// Readable labels for the short lane names of `holdfast timeline`. Callbacks keep their kernel names.
const LANE_LABELS = [
  [/^mask\b/, "hotplug masked"],
  [/^containment\b/, "DPC triggered"],
  [/^kept\b/, "device kept"],
  [/^taken over\b/, "lease taken over"],
  [/^failed\b/, "device failed"],
  [/^hotplug (?=deferred|ignored)/, "hotplug event "],
  [/^step release$/, "step: release the link"],
  [/^step link$/, "step: wait for the link"],
  [/^step ready$/, "step: wait for the device"],
  [/^step restore$/, "step: restore config space"],
  [/^step errors$/, "step: read error status"],
  [/^step verify$/, "step: verify identity"],
  [/^step close$/, "step: close the lease"],
  [/^step /, "step: "],
  [/^([0-9a-f]+:\S+) (\w+)$/, "driver of $1: $2"],
];

let isFetching = false;
let requested = ""; // the lease and the number of its events at the last fetch
let details = null; // the server's last response: `key`, and either the history or `error`

addEventListener("reconnect", () => {
  requested = "";
});

// Return the lease in the URL, or else the newest one of the selected port or of the host.
export function findShownLease({ host, port, lease }) {
  if (lease) return getLease(host, lease) ?? findLeaseOfTrace(host, lease) ?? { lease, event_count: 0 };
  return listLeases(host).find((summary) => !port || summary.port === port);
}

function findLeaseOfTrace(host, traceId) {
  const leases = listLeases(host).filter((summary) => summary.trace_id === traceId);
  return leases.find((summary) => summary.cause !== "slot") ?? leases[0];
}

export function renderTimeline({ host }, lease) {
  byId("timeline").hidden = !lease;
  if (!lease) return;
  const key = `${host}/${lease.lease}`;
  if (requested !== `${key}/${lease.event_count}`) fetchDetails(host, lease, key);
  const current = details?.key === key ? details : null;
  const history = current?.lanes ? current : null;
  // A lease that is too old to have a summary is described by its history alone.
  const described = lease.port ? lease : history;
  const title = described ? `${causeLabel(described)} at ${portName(host, described.port)}` : lease.lease;
  setText(byId("timeline-title"), `Timeline: ${title}`);
  const notes = [
    described && formatDate(described.started_at ?? described.at),
    lease.port && describeOutcome(host, lease),
    `lease ${history?.lease ?? lease.lease}`,
    lease.trace_id && `trace ${lease.trace_id}`,
    lease.requested_by && `requested by ${lease.requested_by.replace(/^hold /, "")}`,
    current?.error && `cannot load the details: ${current.error}`,
  ];
  setText(byId("timeline-note"), notes.filter(Boolean).join(" · "));
  renderMilestones(lease);
  renderLanes(history, Boolean(lease.port) && isLeaseOpen(host, lease) && !arePortsStale(host));
  byId("log-lines").hidden = !history;
  renderList(byId("log-lines").lastChild, history?.lines ?? [], ({ since_s, service, text }) =>
    element("li", "", element("small", "", `+${since_s.toFixed(3)} s`), element("small", "", service), element("span", "", text)),
  );
}

async function fetchDetails(host, lease, key) {
  if (isFetching) return;
  isFetching = true;
  requested = `${key}/${lease.event_count}`;
  try {
    const response = await fetch(`${location.origin}/story?${new URLSearchParams({ host, lease: lease.lease })}`);
    const body = await response.json();
    details = response.ok ? { key, ...body, startedAt: performance.now() - 1000 * body.now_s } : { key, error: body.error };
  } catch (error) {
    details = { key, error: error.message };
  }
  requestRender();
  setTimeout(() => {
    isFetching = false;
    requestRender();
  }, MIN_FETCH_INTERVAL_MS);
}

function renderMilestones(lease) {
  const milestones = (lease.milestones ?? []).map((milestone) => ({ ...milestone, style: "" }));
  const outcomeStyle = lease.succeeded === null ? "" : lease.succeeded ? "good" : "bad";
  if (lease.outcome) milestones.push({ text: lease.outcome, at_s: lease.duration_s, style: outcomeStyle });
  renderList(byId("milestones"), milestones, ({ text, at_s, style }) =>
    element("li", style, element("small", "", `+${formatDuration(at_s)}`), text),
  );
}

// While the lease is open, the bars without an end grow.
function renderLanes(history, isOpen) {
  if (!history) return byId("lanes").replaceChildren();
  const isGrowing = isOpen && !history.over;
  const elapsed_s = isGrowing ? (performance.now() - history.startedAt) / 1000 : 0;
  const length_s = Math.max(history.length_s, elapsed_s, 0.001);
  const ticks = Array.from({ length: AXIS_STEPS + 1 }, (_, step) =>
    element("span", "", step ? formatDuration((length_s * step) / AXIS_STEPS) : "0"),
  );
  const lanes = history.lanes.map((lane) => {
    const last = lane.bars.at(-1);
    if (!isGrowing || !last.open) return buildLane(lane, length_s, history.port);
    const bars = lane.bars.map((bar) => (bar.open ? { ...bar, end: length_s } : bar));
    return buildLane({ ...lane, bars, result: `${formatDuration(length_s - last.start)} so far` }, length_s, history.port);
  });
  byId("lanes").replaceChildren(element("div", "lane axis", element("div", "track", ...ticks)), ...lanes);
}

function laneLabel(name, port) {
  const [pattern, label] = LANE_LABELS.find(([pattern]) => pattern.test(name)) ?? ["", ""];
  return capitalize(name.replace(pattern, label).replace(new RegExp(` ${port}$`), ""));
}

function buildLane({ name, bars, result }, length_s, port) {
  const marks = bars.map(({ start, end }) => {
    const mark = element("i", end === start ? "instant" : "");
    mark.style.left = `${(100 * start) / length_s}%`;
    if (end !== start) mark.style.width = `${(100 * (end - start)) / length_s}%`;
    return mark;
  });
  const style = LANE_STYLES.find(([pattern]) => pattern.test(name))?.[1] ?? "";
  return element(
    "div",
    `lane ${style}`,
    element("span", "label", laneLabel(name, port)),
    element("div", "track", ...marks),
    element("span", "result", result.replace(/(\d m?s|not ended) (?!so far)/g, "$1, ")),
  );
}

// A finding belongs to the last lease that its port had at that time. Show those of the shown lease, and those of none.
export function renderFindings({ host, port }, shownLease) {
  const leases = listLeases(host);
  const findings = new Map();
  for (const finding of listItems("finding", host)) {
    const lease = leases.find((summary) => summary.port === finding.port && summary.started_at <= finding.at);
    if (lease ? lease.lease === shownLease?.lease : !port || port === finding.port)
      findings.set(`${finding.port} ${finding.title}`, finding);
  }
  byId("findings").hidden = !findings.size;
  renderList(byId("findings").querySelector("div"), [...findings.values()].reverse(), (finding) =>
    element(
      "article",
      "",
      element("h3", "", `${portName(host, finding.port)}: ${finding.title}`),
      element("small", "", `${formatDate(finding.at)} · ${capitalize(finding.certainty)}`),
      element("p", "", ...withCode(finding.why)),
      element("ul", "", ...finding.advice.map((advice) => element("li", "", ...withCode(advice)))),
    ),
  );
}
