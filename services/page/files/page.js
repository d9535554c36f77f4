// The entry point: render all sections whenever the view state, the URL or a filter changes.

import { followSelection, startConnection } from "./connection.js";
import { byId } from "./dom.js";
import { renderEvents } from "./events.js";
import "./explain.js";
import { renderHosts } from "./hosts.js";
import { renderHeader, renderLoading, renderOverview } from "./overview.js";
import { buildPortModels, renderPorts } from "./ports.js";
import { renderSimulator } from "./simulator.js";
import { getOverview, getSelection, isLoading, requestRender } from "./state.js";
import { findShownLease, renderFindings, renderTimeline } from "./timeline.js";

const CLOCK_INTERVAL_MS = 1000; // for the durations of open leases
let isRenderPending = false;
let overviewScrollY = 0; // when a host was opened from it

function render() {
  isRenderPending = false;
  followSelection();
  const selection = getSelection();
  const isOverview = Boolean(getOverview()) && !selection.host;
  const hasSwitched = isOverview === byId("overview").hidden;
  byId("overview").hidden = !isOverview;
  byId("host-view").hidden = isOverview;
  renderHeader(selection);
  renderSimulator(selection);
  const loading = isLoading(selection.host);
  document.body.classList.toggle("loading", loading);
  if (loading) renderLoading();
  else if (isOverview) renderHosts(selection);
  else renderHost(selection);
  if (hasSwitched) scrollTo(0, isOverview ? overviewScrollY : 0);
}

function renderHost(selection) {
  const ports = buildPortModels(selection);
  const lease = findShownLease(selection);
  renderOverview(selection, ports);
  renderPorts(selection, ports);
  renderEvents(selection, lease);
  renderTimeline(selection, lease);
  renderFindings(selection, lease);
}

addEventListener("render", () => {
  if (isRenderPending) return;
  isRenderPending = true;
  // A hidden tab gets no frames, but its title must still show the current health.
  if (document.hidden) setTimeout(render);
  else requestAnimationFrame(render);
});
addEventListener("hashchange", requestRender);
for (const id of ["host-filter", "only-unhealthy", "port-filter", "only-problems", "event-filter", "min-severity"])
  byId(id).addEventListener("input", requestRender);
byId("host-rows").addEventListener("click", () => {
  overviewScrollY = scrollY;
});
byId("event-rows").addEventListener("click", (event) => {
  if (event.target.closest("a")) byId("timeline-title").focus();
});
setInterval(() => document.hidden || requestRender(), CLOCK_INTERVAL_MS);
startConnection();
