// The header, the status banner and the health of the services.

import { anchor, badge, byId, capitalize, code, element, formatDate, plural, renderList, setText, withCode } from "./dom.js";
import { urlOf } from "./selection.js";
import { HEALTH_BEST_TO_WORST, arePortsStale, countByHealth, getHost, isOverdue, listSummaries, server } from "./state.js";

const MAX_PROBLEMS = 5;
const SUMMARY_ONLY_COMPONENTS = ["host", "clock"]; // such as a name that two machines use, which no query reveals

export function renderOverview({ host }, portModels) {
  renderBanner(host, portModels);
  renderServices(host);
}

export function renderLoading() {
  showBanner("idle", "Loading…", [], "");
  document.title = "Loading - Holdfast";
}

// The label for data from a server that no longer responds; empty while it does.
export const disconnectedLabel = () =>
  server.connected || server.lastMessageAt === null ? "" : `Stale since ${formatDate(server.lastMessageAt)}`;

export function renderHeader({ host }) {
  const summaries = listSummaries();
  const links = host ? [{ href: urlOf(host), text: host, counts: [], isSelected: true }] : [];
  if (summaries.length > 1) {
    const counts = host ? countByHealth(summaries).slice(0, 1).filter(([health]) => health !== "healthy") : [];
    links.unshift({ href: urlOf(""), text: "All hosts", counts, isSelected: !host });
  }
  renderList(byId("hosts"), links, ({ href, text, counts, isSelected }) => {
    const link = anchor(href, text, ...counts.map(([health, count]) => badge(health, `${count} ${health}`)));
    if (isSelected) link.setAttribute("aria-current", "true");
    return link;
  });
  const offline = server.lastMessageAt === null ? "Connecting…" : "Connection lost; reconnecting";
  setText(byId("connection"), server.connected ? "Connected" : offline);
}

function renderBanner(host, portModels) {
  let health = getHost(host)?.health ?? "unknown";
  let problems = getHost(host)?.problems ?? [];
  if (!server.connected) {
    health = "unknown";
    problems = [{ component: "Web UI", health, reason: "no connection to its server" }];
  } else if (isOverdue(host)) {
    if (health !== "failed") health = "unknown";
    problems = [{ component: "Stale", health, reason: "the last complete reading is more than 10 s old" }, ...problems];
  }
  // No port has a final state during an operation. A short recovery is shown for as long as its row shows it.
  let operations = arePortsStale(host) ? [] : getHost(host).operations;
  const recovering = portModels.filter((port) => port.isRecovering);
  if (health === "healthy" && recovering.length) {
    health = "degraded";
    operations = recovering.map((port) => ({ component: port.name, reason: port.reason }));
  }
  const summary = listSummaries().find((summary) => summary.host === host);
  const ofSummary = summary?.problems.filter(({ component }) => SUMMARY_ONLY_COMPONENTS.includes(component)) ?? [];
  for (const problem of ofSummary)
    if (HEALTH_BEST_TO_WORST.indexOf(problem.health) > HEALTH_BEST_TO_WORST.indexOf(health)) health = problem.health;
  if (summary && summary.health !== "failed" && getHost(host)?.is_silent) {
    health = "unknown"; // as in the overview: the host may be off, or out of reach
    const heard = summary.last_heard ? [`Last heard ${formatDate(summary.last_heard)}`] : [];
    problems = [...ofSummary, ...heard, ...problems];
  } else problems = [...problems, ...operations, ...ofSummary];
  if (health === "healthy" && operations.length) health = "busy";
  const state = health === "busy" ? "In progress" : capitalize(health);
  const lines = problems.slice(0, MAX_PROBLEMS);
  if (problems.length > MAX_PROBLEMS) lines.push(`and ${problems.length - MAX_PROBLEMS} more`);
  if (!lines.length && health === "healthy")
    lines.push(`All services are running. No problems on ${plural(portModels.length, "port")}.`);
  showBanner(health, host ? `${host}: ${state}` : state, lines, getHost(host)?.description ?? "");
  const [worst, count] = countByHealth(listSummaries().filter((other) => other.host !== host))[0] ?? ["healthy"];
  const others = worst === "healthy" ? "" : ` (${plural(count, "other host")} ${worst})`;
  document.title = `${state}: ${host}${others} - Holdfast`;
}

// The reason has the cause, then the text of the remedy, and then any alternative to it.
function buildProblem({ component, reason, remedy }) {
  const start = remedy ? reason.indexOf(`; ${remedy.reason}: ${remedy.instruction}`) : -1;
  const name = element("strong", "", `${component}: `);
  if (start < 0) return element("li", "", name, ...withCode(reason));
  const step = `${remedy.reason}: ${remedy.instruction}`;
  const rest = reason.slice(start + step.length + 2).replace(` \`${remedy.command}\``, "").replace(/^;? /, "");
  return element(
    "li",
    "",
    name,
    ...withCode(reason.slice(0, start)),
    element("p", "", capitalize(step)),
    remedy.command && element("p", "command", code(remedy.command)),
    rest && element("p", "alternative", ...withCode(capitalize(rest))),
  );
}

export function showBanner(health, title, lines, note) {
  byId("banner").className = health;
  setText(byId("banner-title"), title);
  renderList(byId("problems"), lines, (line) => (line.component ? buildProblem(line) : element("li", "", ...withCode(line))));
  setText(byId("mode"), note);
}

function renderServices(host) {
  const services = (getHost(host)?.services ?? []).map(({ component, health, reason }) =>
    server.connected && !(isOverdue(host) && health === "healthy")
      ? { component, health, reason }
      : { component, health: "unknown", reason: "" },
  );
  renderList(byId("services"), services, ({ component, health, reason }) =>
    element(
      "li",
      health,
      element("b", "", component),
      badge(health, capitalize(health)),
      health !== "healthy" && element("small", "", ...withCode(reason)),
    ),
  );
  setText(byId("services-stale"), disconnectedLabel() || (services.length ? "" : "Not checked yet"));
}
