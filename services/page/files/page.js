// The entry point: render all sections whenever the view state, the URL or a filter changes.

import { followSelection, startConnection } from "./connection.js";
import { byId } from "./dom.js";
import { renderEvents } from "./events.js";
import { renderExplain } from "./explain.js";
import { renderFindings } from "./findings.js";
import { renderHosts } from "./hosts.js";
import { renderHeader, renderLoading, renderOverview } from "./overview.js";
import { buildPortModels, renderPorts } from "./ports.js";
import { resolveSelection, select } from "./selection.js";
import { renderSimulator } from "./simulator.js";
import { getOverview, isLoading, requestRender, secondsUntilOverdue } from "./state.js";
import { renderTimeline } from "./timeline.js";

const CLOCK_INTERVAL_MS = 1000; // for the durations of open leases
let isRenderPending = false;
let overviewScrollY = 0; // when a host was opened from it
let overdueTimer = 0;
let scrolledTo = ""; // the event that was last brought into view

function render() {
  isRenderPending = false;
  followSelection();
  const selection = resolveSelection();
  const isOverview = Boolean(getOverview()) && !selection.host;
  const hasSwitched = isOverview === byId("overview").hidden;
  byId("overview").hidden = !isOverview;
  byId("host-view").hidden = isOverview;
  renderHeader(selection);
  renderSimulator(selection);
  renderExplain();
  const loading = isLoading(selection.host);
  document.body.classList.toggle("loading", loading);
  if (hasSwitched && !isOverview) scrollTo(0, 0);
  if (loading) renderLoading();
  else if (isOverview) renderHosts(selection);
  else renderHost(selection);
  if (hasSwitched && isOverview) scrollTo(0, overviewScrollY);
}

function renderHost(selection) {
  const ports = buildPortModels(selection);
  renderOverview(selection, ports);
  renderPorts(selection, ports);
  renderEvents(selection);
  renderFindings(selection);
  const isComplete = renderTimeline(selection);
  const picked = selection.isFollowing ? "" : selection.eventId;
  if (picked && picked !== scrolledTo) byId("timeline").scrollIntoView({ block: "nearest" });
  if (isComplete || !picked) scrolledTo = picked;

  clearTimeout(overdueTimer);
  const remainingMs = 1000 * secondsUntilOverdue(selection.host);
  if (remainingMs > 0 && remainingMs < CLOCK_INTERVAL_MS) overdueTimer = setTimeout(requestRender, remainingMs + 1);
}

addEventListener("render", () => {
  if (isRenderPending) return;
  isRenderPending = true;
  // A hidden tab gets no frames, but its title must still show the current health.
  if (document.hidden) setTimeout(render);
  else requestAnimationFrame(render);
});
addEventListener("hashchange", requestRender);
byId("host-rows").addEventListener("click", () => {
  overviewScrollY = scrollY;
});
byId("event-rows").addEventListener("click", (event) => {
  const link = event.target.closest("a");
  if (!link || event.ctrlKey || event.metaKey || event.shiftKey) return;
  event.preventDefault();
  scrolledTo = "";
  select(link.getAttribute("href"));
  byId("timeline").hidden = false;
  byId("timeline-title").focus({ preventScroll: true });
});
setInterval(() => document.hidden || requestRender(), CLOCK_INTERVAL_MS);
startConnection();
