// The event table: one row for each recovery, reset, hold and slot operation, and for each other error.

import { anchor, badge, byId, capitalize, element, formatDate, formatDuration, plural, renderList, setText } from "./dom.js";
import { disconnectedLabel } from "./overview.js";
import { getFilter, matchesFilter, portOfRow, urlOf } from "./selection.js";
import { arePortsStale, causeLabel, describePastDevice, getHost, getLease, isLeaseOpen, listItems } from "./state.js";
import { lastEndedFirst, newestFirst, portName } from "./state.js";

const SEVERITIES = ["info", "warning", "error"];
const SEVERITY_STYLES = { info: "idle", warning: "degraded", error: "failed" };
const CONTAINED_ERRORS = { fatal: "for a fatal error", nonfatal: "for a non-fatal error" };
const RECOVERY_DELAY_MS = 30000; // within which the recovery from an error usually begins

export function renderEvents(selection) {
  const { host, listedPort: port } = selection;
  const minimum = SEVERITIES.indexOf(getFilter("severity"));
  const rows = listItems("event", host).filter((row) => !port || portOfRow(host, row) === port);
  const shown = rows
    .filter((row) => SEVERITIES.indexOf(row.severity) >= minimum)
    .sort((a, b) => newestFirst(a, b) || lastEndedFirst(getLease(host, a.lease), getLease(host, b.lease)))
    .map((row) => buildEventModel(selection, row))
    .filter((model) => matchesFilter("events", [model.severity, model.port, ...model.texts]));
  renderList(byId("event-rows"), shown, buildRow);

  const hostView = getHost(host);
  const cannotRead = hostView?.problems.some(({ component }) => component === "Events" || component === "NATS");
  setText(byId("events-stale"), disconnectedLabel() || (cannotRead ? "Stale: new events may be missing" : ""));
  const count = `${shown.length < rows.length ? `${shown.length} of ` : ""}${plural(rows.length, "recent event")}`;
  setText(byId("events-note"), port ? `${count} at ${portName(host, port)}` : count);
  Object.assign(byId("all-ports"), { hidden: !port, href: urlOf(host) });
  setText(byId("no-events"), shown.length || !rows.length ? "" : "No event matches the filter.");
}

export function describeOutcome(host, lease) {
  if (lease.outcome) return lease.outcome;
  if (lease.is_closed) return lease.milestones.at(-1)?.text ?? "Closed";
  if (arePortsStale(host)) return isLeaseOpen(host, lease) ? "In progress when last seen" : "No result yet";
  return isLeaseOpen(host, lease) ? "In progress" : "Unknown: no end was recorded";
}

// The age is by the last reading, because the browser's clock may be wrong.
export function describeErrorOutcome(host, row) {
  const isNew = new Date(getHost(host)?.read_at ?? 0) - new Date(row.at) < RECOVERY_DELAY_MS;
  return row.needs_recovery && isNew ? "No result yet" : row.outcome;
}

function buildEventModel({ host, listedPort, eventId, lease: shownLease }, row) {
  const lease = row.lease && getLease(host, row.lease);
  const port = portOfRow(host, row);
  const operation = row.is_escalation ? "Reset with escalation" : lease ? causeLabel(lease) : "";
  return {
    href: urlOf(host, listedPort, row.id),
    port,
    severity: row.severity,
    isSelected: row.id === (shownLease?.lease ?? eventId),
    hasFailed: lease?.succeeded === false,
    texts: [
      formatDate(row.at),
      portName(host, port),
      describePastDevice(host, row.function ?? row.port, row.device),
      row.error || operation,
      row.error ? [operation, CONTAINED_ERRORS[row.contained]].filter(Boolean).join(" ") : "",
      lease ? describeOutcome(host, lease) : describeErrorOutcome(host, row),
      lease?.is_closed ? `after ${formatDuration(lease.duration_s)}` : "",
    ],
  };
}

function buildRow({ href, severity, isSelected, hasFailed, texts }) {
  const [date, port, device, error, operation, outcome, duration] = texts;
  return element(
    "tr",
    isSelected ? "event selected" : "event",
    element("td", "date", anchor(href, date)),
    element("td", "severity", badge(SEVERITY_STYLES[severity], capitalize(severity))),
    element("td", "device", port, element("small", "", device)),
    element("td", "error", error, element("small", "", operation)),
    element("td", hasFailed ? "outcome bad" : "outcome", outcome, element("small", "", duration)),
  );
}
