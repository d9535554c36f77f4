// The overview of several hosts: its banner and its searchable table.

import { anchor, badge, byId, capitalize, element, formatDate, plural, renderList, setText, withCode } from "./dom.js";
import { disconnectedLabel, showBanner } from "./overview.js";
import { getFilter, matchesFilter, urlOf } from "./selection.js";
import { HEALTH_BEST_TO_WORST, countByHealth, getOverview, listSummaries, server } from "./state.js";

const AGE_UNITS = [[86400, "d"], [3600, "h"], [60, "min"]];
const byName = new Intl.Collator("en", { numeric: true }).compare;
const rank = (host) => HEALTH_BEST_TO_WORST.indexOf(host.health);

export function renderHosts() {
  const hosts = listSummaries().sort((a, b) => rank(b) - rank(a) || byName(a.host, b.host));
  const staleReason = server.connected ? getOverview().stale_reason : "no connection to the web UI's server";
  renderBanner(hosts, staleReason);

  const shown = hosts.filter((host) => !(getFilter("unhealthy") && host.health === "healthy") && matches(host));
  renderList(byId("host-rows"), shown.map(buildModel), buildRow);
  // The ages change every second. They are set in place, because a row that is replaced during a click loses it.
  byId("host-rows")
    .querySelectorAll(".heard")
    .forEach((cell, index) => setText(cell, formatAge(shown[index].last_heard)));

  const { read_at: readAt } = getOverview();
  setText(byId("hosts-stale"), disconnectedLabel() || (staleReason && readAt ? `Stale since ${formatDate(readAt)}` : ""));
  setText(byId("hosts-note"), `${shown.length < hosts.length ? `${shown.length} of ` : ""}${plural(hosts.length, "host")}`);
  setText(byId("no-hosts"), hosts.length && !shown.length ? "No host matches the filter." : "");
}

function renderBanner(hosts, staleReason) {
  const health = hosts[0]?.health ?? "unknown";
  let lines = (hosts[0]?.problems ?? []).slice(0, 1).map((problem) => `${hosts[0].host}: ${describeProblem(problem)}`);
  if (!hosts.length) lines = ["No host has been added; run `holdfast hub add` on the hub."];
  if (staleReason) lines = [`Hosts: ${staleReason}`];
  const counts = countByHealth(hosts).map(([health, count]) => `${count}\u00a0${health}`);
  const total = plural(hosts.length, "host");
  showBanner(health, hosts.length ? `${total}: ${counts.join(", ")}` : "Unknown", lines, "");
  const worstCount = hosts.filter((host) => host.health === health).length;
  document.title = `${capitalize(health)}: ${worstCount < hosts.length ? `${worstCount} of ` : ""}${total} - Holdfast`;
}

const describeProblem = ({ component, reason }) => (component === "host" ? reason : `${component}: ${reason}`);

const matches = ({ host, health, mode, version, problems }) =>
  matchesFilter("hosts", [host, health, mode, version, ...problems.map(describeProblem)]);

function buildModel({ host, health, mode, version, open_leases: leases, problems }) {
  const problem = problems.length ? describeProblem(problems[0]) : "";
  const more = problems.filter((item) => !item.part_of).length - 1;
  return { href: urlOf(host), host, health, mode, version, leases, problem, more };
}

function buildRow({ href, host, health, mode, version, leases, problem, more }) {
  const leasesCell = element("td", leases ? "count nonzero" : "count", String(leases ?? ""));
  leasesCell.dataset.label = "Open leases";
  return element(
    "tr",
    `host ${health}`,
    element("td", "host-name", anchor(href, element("b", "", host))),
    element("td", "severity", badge(health, capitalize(health))),
    element("td", "detail", mode),
    element("td", "detail", version),
    leasesCell,
    element("td", "detail heard"),
    element("td", "problem", ...withCode(problem), more > 0 && element("small", "", `and ${more} more`)),
  );
}

// Both times are by the hub's clock, so the browser's may be wrong.
function formatAge(lastHeard) {
  if (!lastHeard) return "";
  const { read_at: readAt, receivedAt, stale_reason: staleReason } = getOverview();
  if (staleReason || !server.connected) return formatDate(lastHeard);
  const seconds = Math.max(0, new Date(readAt) - new Date(lastHeard) + Date.now() - receivedAt) / 1000;
  const [size, unit] = AGE_UNITS.find(([size]) => seconds >= 2 * size) ?? [1, "s"];
  return `${Math.floor(seconds / size)} ${unit} ago`;
}
