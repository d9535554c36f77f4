// The selection and the filters. Both are only in the URL, so that a link or a reload gives the same view.
//
// The URL is `#HOST/PORT/EVENT?FILTERS`, and every part is optional. An event is a lease, a trace or an error. The port
// limits the lists to itself. Until the user picks an event, the newest operation is selected, and written into the URL.
// That is not the user's choice, so it moves neither the highlight in the port table nor the target of the buttons.

import { byId } from "./dom.js";
import { arePortsStale, getLease, getOverview, items, listItems, listLeases, listPorts, portOf } from "./state.js";
import { requestRender, server } from "./state.js";

const FILTER_FIELDS = {
  hosts: "host-filter",
  unhealthy: "only-unhealthy",
  ports: "port-filter",
  problems: "only-problems",
  events: "event-filter",
  severity: "min-severity",
};
// The words of a filter that mean more than their letters. DPC counts as fatal, unless its error is known not to be.
const FILTER_PATTERNS = new Map([
  ["fatal", /(?<!non-?)fatal|dpc triggered(?!.*non-fatal)/],
  ["nonfatal", /non-?fatal/],
  ["uncorrectable", /uncorrectable|fatal|dpc triggered/],
]);
const olderPorts = new Map(); // of the leases that are only in the audit log; undefined if one was not found there

function parseUrl() {
  const [path, query = ""] = location.hash.slice(1).split(/\?(.*)/);
  const [named, ...targets] = path.replace(/%3a/gi, ":").split("/");
  const device = targets.find((target) => target.includes(":")) ?? "";
  return { named, device, eventId: targets.find((target) => target && !target.includes(":")) ?? "", query };
}

// Return the port of a device, which is named as on the command line: 0000:3b:00.0, 3b:00.0 or slot:4.
function findPort(host, device) {
  const name = device.toLowerCase();
  const inSlot = listPorts(host).find((port) => name === `slot:${port.slot}`);
  return (inSlot ?? portOf(host, name) ?? portOf(host, `0000:${name}`))?.port;
}

export function urlOf(host, ...targets) {
  const { query } = parseUrl();
  return `#${host && `${host}/`}${targets.filter(Boolean).join("/")}${query && `?${query}`}`;
}

// Return the host to show, or "" for the overview.
export function selectHost(named = parseUrl().named) {
  if (!getOverview()) return server.hosts.includes(named) ? named : (server.hosts[0] ?? "");
  const hosts = listItems("summary", "").map((summary) => summary.host);
  if (hosts.includes(named) || (!hosts.length && getOverview().stale_reason)) return named;
  return !named && hosts.length === 1 ? hosts[0] : "";
}

// The port of a row is that of its device, which may be further down than the port that has reported its error.
export const portOfRow = (host, row) => (!row.lease && portOf(host, row.function)?.port) || row.port;
export const isErrorId = (id) => id.startsWith("error-");

export function notePortOfLease(host, id, port) {
  olderPorts.set(`${host}/${id}`, port ?? olderPorts.get(`${host}/${id}`));
}

function findLeaseOfTrace(host, id) {
  const leases = listLeases(host).filter((summary) => id && (summary.trace_id === id || summary.handled.includes(id)));
  return leases.find((summary) => summary.cause !== "slot") ?? leases[0];
}

// A trace leads to the lease that has its final result, as in `holdfast logs`.
function findLease(host, id) {
  if (getLease(host, id)) return getLease(host, id);
  const seen = new Set();
  let lease = findLeaseOfTrace(host, id);
  while (lease && !seen.has(lease)) {
    seen.add(lease);
    lease = getLease(host, lease.successor) ?? findLeaseOfTrace(host, lease.next_fault) ?? lease;
  }
  return lease ?? { lease: id, event_count: 0 };
}

// Return what all sections show. Of `lease` and `error` at most one is set, and `port` is theirs.
// `chosenPort` changes only with the user's selection. `notFound` is a message if the URL names an unknown host or device.
// `isSearching`: the user has selected a lease whose port the server has yet to find.
export function resolveSelection() {
  const url = parseUrl();
  const host = selectHost(url.named);
  const isHostMissing = Boolean(url.named) && url.named !== host;
  const { device, eventId: inUrl } = isHostMissing ? { device: "", eventId: "" } : url;
  const listedPort = device && (findPort(host, device) ?? device);
  const isFollowing = !inUrl || Boolean(history.state?.isFollowing);
  const newest = listLeases(host).find((summary) => !listedPort || summary.port === listedPort);
  const eventId = isFollowing ? (newest?.lease ?? "") : inUrl;
  if (eventId !== inUrl && !isHostMissing) history.replaceState({ isFollowing }, "", urlOf(host, listedPort, eventId));
  const error = isErrorId(eventId) ? items.get(`event/${host}/${eventId}`) : undefined;
  const lease = eventId && !isErrorId(eventId) ? findLease(host, eventId) : undefined;
  const eventPort = error ? portOfRow(host, error) : (lease?.port ?? olderPorts.get(`${host}/${eventId}`));
  const port = eventPort ?? listedPort;
  const chosenPort = isFollowing ? listedPort : port;
  const isSearching = Boolean(lease) && !lease.port && !olderPorts.has(`${host}/${eventId}`);
  let notFound = "";
  if (isHostMissing) notFound = `There is no host ${url.named}.${host && ` This page shows ${host}.`}`;
  else if (device && !findPort(host, device) && !arePortsStale(host)) notFound = `${host} has no port or device ${device}.`;
  return { host, notFound, port, chosenPort, listedPort, eventId, lease, error, isFollowing, isSearching };
}

// Go to the URL of a selection. The browser's history gets no second entry for the view that is shown.
export function select(url) {
  const { host, listedPort, isFollowing, notFound } = resolveSelection();
  if (isFollowing && !notFound && url === urlOf(host, listedPort)) return;
  if (url === location.hash) history.replaceState(null, "", url);
  else location.hash = url;
  requestRender();
}

export const getFilter = (name) => new URLSearchParams(parseUrl().query).get(name) ?? "";

// Every word must occur. "slot 4" and "slot:4" count as one word, and do not match slot 41.
export function matchesFilter(name, texts) {
  const text = texts.join(" ").toLowerCase();
  const words = getFilter(name).toLowerCase().match(/slot[\s:]*\d+(?!\S)|\S+/g) ?? [];
  return words.every((word) => {
    const slot = word.match(/^slot[\s:]*(\d+)$/)?.[1];
    if (slot) return new RegExp(`\\bslot ${slot}\\b`).test(text);
    const pattern = FILTER_PATTERNS.get(word.replace(/^(err|aer)_|-/g, "")); // also as in `--reason err_fatal`
    return pattern ? pattern.test(text) : text.includes(word);
  });
}

function showFilters() {
  for (const [name, id] of Object.entries(FILTER_FIELDS)) {
    const field = byId(id);
    if (field.type === "checkbox") field.checked = Boolean(getFilter(name));
    else field.value = getFilter(name);
  }
}

function storeFilters() {
  const valueOf = (field) => (field.type === "checkbox" ? (field.checked ? "only" : "") : field.value);
  const values = Object.entries(FILTER_FIELDS).map(([name, id]) => [name, valueOf(byId(id))]);
  const query = String(new URLSearchParams(values.filter(([, value]) => value)));
  history.replaceState(history.state, "", `#${location.hash.slice(1).split("?")[0]}${query && `?${query}`}`);
  requestRender();
}

for (const id of Object.values(FILTER_FIELDS)) byId(id).addEventListener("input", storeFilters);
addEventListener("hashchange", showFilters);
showFilters();
