// The selected event. A lease has its milestones, the lanes of `holdfast timeline` and the lines of `holdfast logs`.

import { byId, capitalize, element, formatDate, formatDuration, renderList, setText } from "./dom.js";
import { describeErrorOutcome, describeOutcome } from "./events.js";
import { request } from "./requests.js";
import { notePortOfLease } from "./selection.js";
import { arePortsStale, causeLabel, describePastDevice, isLeaseOpen, portName, requestRender } from "./state.js";

const FETCH_TIMEOUT_S = 30;
const RETRY_MS = 5000;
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

function fetchAgain() {
  requested = "";
}
addEventListener("reconnect", fetchAgain);

// Return whether the section is complete, so that its position is final.
export function renderTimeline(selection) {
  byId("timeline").hidden = !selection.eventId;
  if (selection.lease) return renderLease(selection);
  const { host, port, error } = selection;
  const title = error ? `${error.error} at ${portName(host, port)}` : "This error is not among the recent events";
  setText(byId("timeline-title"), title);
  const device = error && describePastDevice(host, error.function ?? error.port, error.device);
  const older = `holdfast history --host ${host} lists the older ones`;
  const notes = error ? [formatDate(error.at), device, describeErrorOutcome(host, error)] : [older];
  setText(byId("timeline-note"), notes.join(" · "));
  renderMilestones({});
  renderLanes(null);
  byId("log-lines").hidden = true;
  return Boolean(error);
}

function renderLease({ host, lease }) {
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
    described && `lease ${history?.lease ?? lease.lease}`,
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
  return Boolean(current);
}

async function fetchDetails(host, lease, key) {
  if (isFetching) return;
  isFetching = true;
  requested = `${key}/${lease.event_count}`;
  try {
    const { body } = await request(`/story?${new URLSearchParams({ host, lease: lease.lease })}`, FETCH_TIMEOUT_S);
    details = { key, ...body, startedAt: performance.now() - 1000 * body.now_s };
    notePortOfLease(host, lease.lease, body.port);
  } catch (error) {
    details = { key, error: error.message };
    notePortOfLease(host, lease.lease, undefined);
    setTimeout(fetchAgain, RETRY_MS);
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

// While the lease is open, the bars without an end grow. The lanes are updated in place, so that text stays selected.
function renderLanes(history, isOpen) {
  byId("axis").hidden = !history;
  const labels = (history?.lanes ?? []).map(({ name }, index) => ({ name, label: laneLabel(name, history.port), index }));
  renderList(byId("lanes"), labels, buildLane);
  if (!history) return;
  const isGrowing = isOpen && !history.over;
  const elapsed_s = isGrowing ? (performance.now() - history.startedAt) / 1000 : 0;
  const length_s = Math.max(history.length_s, elapsed_s, 0.001);
  const ticks = Array.from({ length: AXIS_STEPS + 1 }, (_, step) => ({ step, at_s: (length_s * step) / AXIS_STEPS }));
  renderList(byId("axis").firstChild, ticks, ({ at_s }) => element("span", "", at_s ? formatDuration(at_s) : "0"));
  history.lanes.forEach((lane, index) => {
    updateLane(byId("lanes").children[index], isGrowing ? extendLane(lane, length_s) : lane, length_s);
  });
}

function extendLane(lane, length_s) {
  const last = lane.bars.at(-1);
  if (!last.open) return lane;
  const bars = lane.bars.map((bar) => (bar.open ? { ...bar, end: length_s } : bar));
  return { ...lane, bars, result: `${formatDuration(length_s - last.start)} so far` };
}

function laneLabel(name, port) {
  const [pattern, label] = LANE_LABELS.find(([pattern]) => pattern.test(name)) ?? ["", ""];
  return capitalize(name.replace(pattern, label).replace(new RegExp(` ${port}$`), ""));
}

function buildLane({ name, label }) {
  const style = LANE_STYLES.find(([pattern]) => pattern.test(name))?.[1] ?? "";
  return element("div", `lane ${style}`, element("span", "label", label), element("div", "track"), element("span", "result"));
}

function updateLane(node, { bars, result }, length_s) {
  const marks = bars.map(({ start, end }) => ({ left: start / length_s, width: (end - start) / length_s }));
  renderList(node.querySelector(".track"), marks, ({ left, width }) => {
    const mark = element("i", width ? "" : "instant");
    mark.style.left = `${100 * left}%`;
    if (width) mark.style.width = `${100 * width}%`;
    return mark;
  });
  setText(node.querySelector(".result"), result.replace(/(\d m?s|not ended) (?!so far)/g, "$1, "));
}
