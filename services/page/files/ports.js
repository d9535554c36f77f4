// The port tree: a table row for each port, with its status, devices, link and error counters.

import { anchor, badge, byId, capitalize, element, formatDate, formatDuration, plural } from "./dom.js";
import { renderList, setText, withCode } from "./dom.js";
import { getFilter, matchesFilter, urlOf } from "./selection.js";
import { HEALTH_BEST_TO_WORST, arePortsStale, getHost, isLeaseOpen, isRecovery, items } from "./state.js";
import { listLeases, listPorts, portName, requestRender, serverTime } from "./state.js";

const MIN_VISIBLE_MS = 900; // a shorter recovery stays visible for this long
const MANY_PORTS = 12; // more do not fit on the screen, so the worst come first
const MAX_INDENT = 4;
const COUNTERS = { correctable: "Correctable", nonfatal: "Non-fatal", fatal: "Fatal", dpc: "DPC" };

const recentlyBusy = new Map(); // host and port → its last busy status, and until when that is shown

// Return what each row shows, in the order of the tree.
export function buildPortModels({ host, chosenPort }) {
  const openLeases = new Map();
  for (const lease of listLeases(host).reverse()) if (isLeaseOpen(host, lease)) openLeases.set(lease.port, lease);
  const ports = listPorts(host);
  const addresses = new Set(ports.map((port) => port.port));
  const children = new Map();
  for (const port of ports) {
    const parent = addresses.has(port.parent_port) ? port.parent_port : null;
    children.set(parent, [...(children.get(parent) ?? []), port]);
  }
  const flatten = (parent, depth) => {
    const subtrees = (children.get(parent) ?? []).map((port) => [
      { ...buildPortModel(host, port, openLeases.get(port.port)), depth, isSelected: port.port === chosenPort },
      ...flatten(port.port, depth + 1),
    ]);
    if (ports.length > MANY_PORTS) subtrees.sort((a, b) => worstRank(b) - worstRank(a));
    return subtrees.flat();
  };
  return flatten(null, 0);
}

// Stale rows keep their order. Otherwise a problem would drop out of sight between the readings of a large host.
const worstRank = (models) => Math.max(...models.map((model) => HEALTH_BEST_TO_WORST.indexOf(model.lastHealth ?? model.health)));

function buildPortModel(host, port, openLease) {
  const functions = [port.port, ...port.cards.map((card) => card.function)];
  const counts = functions.map((address) => items.get(`errors/${host}/${address}`) ?? {});
  return {
    href: urlOf(host, port.port),
    functions,
    name: portName(host, port.port),
    address: port.slot === null ? "" : port.port,
    devices: groupFunctions(port.cards),
    counters: Object.keys(COUNTERS).map((name) => counts.reduce((sum, count) => sum + (count[name] ?? 0), 0)),
    ...(arePortsStale(host) ? staleStatus(port) : keepVisible(`${host}/${port.port}`, currentStatus(port, openLease))),
  };
}

function staleStatus(port) {
  const { health, label, reason } = currentStatus(port);
  const last = `last seen: ${label.toLowerCase()}${port.health === "failed" ? ` (${reason})` : ""}`;
  return { health: "unknown", lastHealth: health, style: "unknown", label: "Unknown", reason: last, link: "unknown" };
}

// Combine the last read of the port with the events since: a recovery may take less time than a read.
function currentStatus(port, openLease) {
  const status = { health: port.health, style: port.health, label: capitalize(port.health), reason: port.status_text };
  if (port.quarantined) status.label = "Quarantined";
  else if (port.health === "failed") status.label = "Failed";
  else if (openLease ? isRecovery(openLease) : port.lease?.is_recovery)
    Object.assign(status, { health: "degraded", style: "degraded", label: "Recovering", reason: "recovery in progress", isRecovering: true });
  else if (port.lease) Object.assign(status, { style: "busy", label: port.lease.label });
  else if (port.activity === "busy") Object.assign(status, { style: "busy", label: "Updating" });
  else if (port.activity === "empty" && port.health === "healthy")
    Object.assign(status, { style: "idle", label: capitalize(port.status_text || "no device"), reason: "" });
  const isDown = !port.link_up || openLease?.link_down;
  if (port.link === null) status.link = "no response";
  else if (!isDown) status.link = port.link;
  else status.link = port.activity === "empty" ? "none" : "down";
  status.isBusy = Boolean(port.lease || openLease) && port.health !== "failed";
  status.isMasked = port.masked || Boolean(openLease?.masked);
  if (port.lease && openLease)
    status.leaseNote = `${formatDuration(Math.max(0, serverTime() - port.lease.since))}, by ${port.lease.holder}`;
  return status;
}

function keepVisible(key, status) {
  if (status.isBusy) recentlyBusy.set(key, { status, until: Date.now() + MIN_VISIBLE_MS });
  const remainingMs = (recentlyBusy.get(key)?.until ?? 0) - Date.now();
  if (status.isBusy || status.health === "failed" || remainingMs <= 0) return status;
  setTimeout(requestRender, remainingMs + 10);
  return recentlyBusy.get(key).status;
}

// The functions of one device share a line.
function groupFunctions(cards) {
  const devices = new Map();
  for (const card of cards) {
    const key = `${card.function.slice(0, -2)} ${card.removed}`;
    devices.set(key, [...(devices.get(key) ?? []), card]);
  }
  return [...devices.values()].map((functions) => {
    const [first] = functions;
    const addresses = functions.map((card, index) => (index ? card.function.slice(-2) : card.function)).join(" ");
    const names = functions.flatMap((card) => card.names).join(", ");
    return {
      title: `${capitalize(first.kind)}${names && ` ${names}`}${first.removed ? " (removed)" : ""}`,
      details: [addresses, first.ids, first.driver].filter(Boolean).join(" · "),
      isRemoved: first.removed,
    };
  });
}

export function renderPorts({ host }, models) {
  const shown = models
    .filter((model) => !getFilter("problems") || model.health !== "healthy")
    .filter((model) => matchesFilter("ports", listTexts(model)));
  renderList(byId("port-rows"), shown, buildRow);

  const { read_at: readAt, counting_since: countingSince } = getHost(host) ?? {};
  const isStale = arePortsStale(host);
  byId("ports").classList.toggle("stale", isStale);
  byId("ports").classList.toggle("many", models.length > MANY_PORTS);
  setText(byId("ports-stale"), !isStale ? "" : readAt ? `Stale: last read ${formatDate(readAt)}` : "Not read yet");
  const notes = [
    models.length && `${shown.length < models.length ? `${shown.length} of ` : ""}${plural(models.length, "port")}`,
    models.length > MANY_PORTS && "problems first",
    readAt && !isStale && `read ${formatDate(readAt)}`,
    countingSince && `errors counted since ${formatDate(countingSince)}`,
  ];
  setText(byId("ports-note"), capitalize(notes.filter(Boolean).join("; ")));
  const emptyText = models.length ? "No port matches the filter." : isStale ? "" : "This host has no PCIe ports.";
  setText(byId("no-ports"), shown.length ? "" : emptyText);
}

function listTexts({ name, functions, label, reason, link, devices }) {
  return [name, ...functions, label, reason, link, ...devices.flatMap(({ title, details }) => [title, details])];
}

function buildRow(model) {
  const name = anchor(model.href, element("b", "", model.name), element("small", "", model.address));
  const nameCell = element("td", model.depth ? "name child" : "name", name);
  nameCell.style.setProperty("--depth", Math.min(model.depth, MAX_INDENT));
  const reason = [model.isRecovering ? "" : model.reason.replace(/^quarantined: /, ""), model.leaseNote];
  const devices = model.devices.map(({ title, details, isRemoved }) =>
    element("div", isRemoved ? "removed" : "", title, element("small", "", details)),
  );
  const counters = Object.values(COUNTERS).map((label, index) => {
    const count = model.counters[index];
    const cell = element("td", count ? "count nonzero" : "count", String(count));
    cell.dataset.label = label;
    return cell;
  });
  return element(
    "tr",
    `port ${model.style}${model.isSelected ? " selected" : ""}`,
    nameCell,
    element(
      "td",
      "status",
      badge(model.style, model.label),
      element("small", "", ...withCode(reason.filter(Boolean).join("; "))),
    ),
    element("td", "devices", ...devices),
    element("td", model.link === "down" ? "link down" : "link", model.link, model.isMasked && element("small", "", "hotplug masked")),
    ...counters,
  );
}
