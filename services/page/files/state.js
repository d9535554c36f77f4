// The browser's copy of the server's view state, and the names derived from it.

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
let clockOffset_s = 0;

// The server's monotonic clock, by which all ages are measured.
export const serverTime = () => Date.now() / 1000 + clockOffset_s;
export function setServerTime(seconds) {
  clockOffset_s = seconds - Date.now() / 1000;
}

export function storeItem(name, item) {
  items.set(name, { ...item, id: name.split("/")[2], receivedAt: Date.now() });
}

export const listItems = (kind, host) =>
  [...items].filter(([name]) => name.startsWith(`${kind}/${host}/`)).map(([, item]) => item);
export const getHost = (host) => items.get(`host/${host}/`);
export const getPort = (host, port) => items.get(`port/${host}/${port}`);
export const getLease = (host, lease) => items.get(`story/${host}/${lease}`);
export const listPorts = (host) => listItems("port", host).sort((a, b) => (a.port < b.port ? -1 : 1));
export const newestFirst = (a, b) => new Date(b.at) - new Date(a.at);
// The leases that follow one error all start at its time. Their order must not depend on when a browser received them.
export const lastEndedFirst = (a, b) => (b?.duration_s ?? 0) - (a?.duration_s ?? 0);
export const listLeases = (host) =>
  listItems("story", host).sort((a, b) => new Date(b.started_at) - new Date(a.started_at) || lastEndedFirst(a, b));

// The seconds until the last reading of a host is too old. This needs no message, so it holds if the server hangs.
export const secondsUntilOverdue = (host) => (getHost(host)?.current_until ?? Infinity) - serverTime();
export const isOverdue = (host) => secondsUntilOverdue(host) <= 0;
export const arePortsStale = (host) => !server.connected || isOverdue(host) || getHost(host)?.stale_reason !== null;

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

// Return the port of an address: itself, or the port above the device.
export const portOf = (host, address) =>
  getPort(host, address) ?? listPorts(host).find((port) => port.cards.some((card) => card.function === address));

export function portName(host, address) {
  const port = portOf(host, address);
  if (!port) return address;
  return (port.slot ?? null) === null ? `Port ${port.port}` : `Slot ${port.slot}`;
}

// Describe the device that an event at an address was about. The card that is there now may be another.
export function describePastDevice(host, address, { function: known, kind, is_latest: isLatest }) {
  const cards = portOf(host, address)?.cards ?? [];
  const wanted = known ?? (getPort(host, address) ? cards[0]?.function : address);
  const card = isLatest ? cards.find((card) => card.function === wanted) : undefined;
  if (!known && !card) return address;
  return [wanted, kind || card?.kind, ...(card?.names ?? [])].filter(Boolean).join(" ");
}

export const causeLabel = (lease) => lease.slot_request || (CAUSE_LABELS[lease.cause] ?? "Lease");
export const isRecovery = (lease) => RECOVERY_CAUSES.includes(lease.cause);

// A service that died may never publish the end of a lease, so the port's own state decides after a while.
export function isLeaseOpen(host, lease) {
  const isBusy = getPort(host, lease.port)?.lease || getHost(host)?.operations.some(({ port }) => port === lease.port);
  return !lease.is_closed && (Boolean(isBusy) || Date.now() - lease.receivedAt < EVENTS_AHEAD_OF_PORTS_MS);
}

// Any number of requests between two frames cause one render.
export const requestRender = () => dispatchEvent(new Event("render"));
