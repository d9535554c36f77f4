// The selection and the filters. Both are only in the URL, so that a link or a reload gives the same view.
//
// The URL is `#HOST/PORT/EVENT?FILTERS`, and every part is optional. An event is a lease, a trace or an error. The port
// limits the lists to itself. Until the user picks an event, the newest operation is selected, and written into the URL.

import { byId } from "./dom.js";
import { getLease, getOverview, items, listItems, listLeases, portOf, requestRender, server } from "./state.js";

const FILTER_FIELDS = {
  hosts: "host-filter",
  unhealthy: "only-unhealthy",
  ports: "port-filter",
  problems: "only-problems",
  events: "event-filter",
  severity: "min-severity",
};
const olderPorts = new Map(); // of the leases that are only in the audit log

function parseUrl() {
  const [path, query = ""] = location.hash.slice(1).split(/\?(.*)/);
  const [named, ...targets] = path.split("/");
  const listedPort = targets.find((target) => target.includes(":")) ?? "";
  return { named, listedPort, eventId: targets.find((target) => target && !target.includes(":")) ?? "", query };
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
  olderPorts.set(`${host}/${id}`, port);
}

function findLease(host, id) {
  const ofTrace = listLeases(host).filter((summary) => summary.trace_id === id);
  const found = getLease(host, id) ?? ofTrace.find((summary) => summary.cause !== "slot") ?? ofTrace[0];
  return found ?? { lease: id, event_count: 0 };
}

// Return what all sections show. Of `lease` and `error` at most one is set, and `port` is theirs.
export function resolveSelection() {
  const { named, listedPort, eventId: inUrl } = parseUrl();
  const host = selectHost(named);
  const isFollowing = !inUrl || Boolean(history.state?.isFollowing);
  const newest = listLeases(host).find((summary) => !listedPort || summary.port === listedPort);
  const eventId = (isFollowing && newest?.lease) || inUrl;
  if (eventId !== inUrl) history.replaceState({ isFollowing }, "", urlOf(host, listedPort, eventId));
  const error = isErrorId(eventId) ? items.get(`event/${host}/${eventId}`) : undefined;
  const lease = eventId && !isErrorId(eventId) ? findLease(host, eventId) : undefined;
  const eventPort = error ? portOfRow(host, error) : (lease?.port ?? olderPorts.get(`${host}/${eventId}`));
  const port = eventPort ?? portOf(host, listedPort)?.port ?? listedPort;
  return { host, missing: host ? "" : named, port, listedPort, eventId, lease, error, isFollowing };
}

// Go to the URL of a selection. A link does that too, except if it equals the URL of the operation that is followed.
export function select(url) {
  if (url === location.hash) history.replaceState(null, "", url);
  else location.hash = url;
  requestRender();
}

export const getFilter = (name) => new URLSearchParams(parseUrl().query).get(name) ?? "";

// Every word must occur. "slot 3" counts as one, or any text with a 3 would match.
export function matchesFilter(name, texts) {
  const text = texts.join(" ").toLowerCase();
  const words = getFilter(name).toLowerCase().match(/slot\s+\d+|\S+/g) ?? [];
  return words.every((word) => text.includes(word.replace(/\s+/, " ")));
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
