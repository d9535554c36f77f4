// The browser's copy of the server's view state, the selection in the URL, and names derived from both.

const EVENTS_AHEAD_OF_PORTS_MS = 5000;
const CAUSE_LABELS = {
  dpc: "DPC recovery",
  edr: "EDR recovery (firmware-first)",
  aer_fatal: "Fatal AER recovery",
  aer_nonfatal: "Non-fatal AER recovery",
  user_reset: "Requested reset",
  hold: "Hold",
  slot: "Slot operation",
  repair: "Repair of a leftover mask or reset",
  lift: "Release from quarantine",
  second_stage: "Second-stage recovery",
};
const RECOVERY_CAUSES = ["dpc", "edr", "aer_fatal", "aer_nonfatal", "second_stage"];

export const HEALTH_BEST_TO_WORST = ["healthy", "degraded", "unknown", "failed"];
export const items = new Map(); // "kind/host/name" → item
// `lastMessageAt` is null until the server has sent anything. After `loadingUntil`, missing data are a problem.
export const server = { hosts: [], token: "", buttons: [], connected: false, lastMessageAt: null, loadingUntil: 0 };

export function storeItem(name, item) {
  items.set(name, { ...item, receivedAt: Date.now() });
}

export const listItems = (kind, host) =>
  [...items].filter(([name]) => name.startsWith(`${kind}/${host}/`)).map(([, item]) => item);
export const getHost = (host) => items.get(`host/${host}/`);
export const getPort = (host, port) => items.get(`port/${host}/${port}`);
export const getLease = (host, lease) => items.get(`story/${host}/${lease}`);
export const listPorts = (host) => listItems("port", host).sort((a, b) => (a.port < b.port ? -1 : 1));
export const newestFirst = (a, b) => new Date(b.at) - new Date(a.at);
export const listLeases = (host) =>
  listItems("story", host).sort((a, b) => new Date(b.started_at) - new Date(a.started_at));

// Without a connection, nothing that the server last sent is known to be true.
export const hostHealth = (host) => (server.connected && getHost(host)?.health) || "unknown";
export const arePortsStale = (host) => !server.connected || getHost(host)?.stale_reason !== null;

// The status of the overview, whose items have no host in their names. Undefined if the server has only one host.
export const getOverview = () => items.get("overview//");

// Return whether the first data for a view are on their way, and nothing has failed so far.
export function isLoading(host) {
  if (Date.now() >= server.loadingUntil) return false;
  const status = host ? getHost(host) : getOverview();
  return !server.connected || !status || status.is_loading;
}

export function listSummaries() {
  const isCurrent = server.connected && getOverview()?.stale_reason === null;
  const unknown = { health: "unknown", problems: [], open_leases: null };
  return listItems("summary", "").map((summary) => (isCurrent ? summary : { ...summary, ...unknown }));
}

// Return [health, count] for each state that occurs, the worst first.
export const countByHealth = (summaries) =>
  HEALTH_BEST_TO_WORST.map((health) => [health, summaries.filter((summary) => summary.health === health).length])
    .filter(([, count]) => count)
    .reverse();

// Return the host to show, or "" for the overview.
function selectHost(named) {
  if (!getOverview()) return server.hosts.includes(named) ? named : (server.hosts[0] ?? "");
  const hosts = listItems("summary", "").map((summary) => summary.host);
  if (hosts.includes(named) || (!hosts.length && getOverview().stale_reason)) return named;
  return !named && hosts.length === 1 ? hosts[0] : "";
}

// The URL is `#host/port`, `#host/lease` or `#host/trace`, so that it can be shared.
export function getSelection() {
  const [named, target = ""] = location.hash.slice(1).split("/", 2);
  const isPort = target.includes(":");
  const host = selectHost(named);
  return {
    host,
    missing: host ? "" : named,
    port: isPort ? target : "",
    lease: isPort ? "" : target,
  };
}
export const urlOf = (host, target = "") => `#${host}/${target}`;

// An event or a finding can also have the address of a device, which is then named after its kind.
export function portName(host, address) {
  const port = getPort(host, address);
  if (port) return (port.slot ?? null) === null ? `Port ${address}` : `Slot ${port.slot}`;
  const card = listPorts(host)
    .flatMap((above) => above.cards)
    .find((below) => below.function === address);
  return card ? `${card.kind} ${address}` : address;
}
export const causeLabel = (lease) => CAUSE_LABELS[lease.cause] ?? "Lease";
export const isRecovery = (lease) => RECOVERY_CAUSES.includes(lease.cause);

// A service that died may never publish the end of a lease, so the port's own state decides after a while.
export const isLeaseOpen = (host, lease) =>
  !lease.is_closed && (Boolean(getPort(host, lease.port)?.lease) || Date.now() - lease.receivedAt < EVENTS_AHEAD_OF_PORTS_MS);

// Any number of requests between two frames cause one render.
export const requestRender = () => dispatchEvent(new Event("render"));
