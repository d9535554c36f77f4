// The entry point: render all sections whenever the view state, the URL or a filter changes.

import { followSelection, startConnection } from "./connection.js";
import { byId, setText } from "./dom.js";
import { renderEvents } from "./events.js";
import { renderExplain } from "./explain.js";
import { renderFindings } from "./findings.js";
import { renderHosts } from "./hosts.js";
import { renderHeader, renderLoading, renderOverview } from "./overview.js";
import { buildPortModels, renderPorts } from "./ports.js";
import { resolveSelection, select } from "./selection.js";
import { hasRunningButton, renderSimulator } from "./simulator.js";
import { getOverview, isLoading, requestRender, secondsUntilOverdue } from "./state.js";
import { renderTimeline } from "./timeline.js";

const CLOCK_INTERVAL_MS = 1000; // for the durations of open leases
let isRenderPending = false;
let overviewScrollY = 0; // when a host was opened from it
let overdueTimer = 0;
let scrolledTo = ""; // the event that was last brought into view
let scrolledToPort = ""; // likewise, with its host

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
  setText(byId("not-found"), loading ? "" : selection.notFound);
  if (hasSwitched && !isOverview) scrollTo(0, 0);
  if (loading) renderLoading();
  else if (isOverview) renderHosts();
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
  scrollToSelection(selection, isComplete);

  clearTimeout(overdueTimer);
  const remainingMs = 1000 * secondsUntilOverdue(selection.host);
  if (remainingMs > 0 && remainingMs < CLOCK_INTERVAL_MS) overdueTimer = setTimeout(requestRender, remainingMs + 1);
}

// Bring a new selection into view once. The page goes to the timeline of an event, or else to the row of a port.
function scrollToSelection({ host, chosenPort, eventId, isFollowing }, isTimelineComplete) {
  const picked = isFollowing ? "" : eventId;
  const portRow = document.querySelector(".port.selected");
  const port = portRow ? `${host}/${chosenPort}` : "";
  if (port && port !== scrolledToPort) {
    // A button selects its port too, and must stay under the pointer.
    if (picked || hasRunningButton()) scrollWithinTable(portRow);
    else portRow.scrollIntoView({ block: "nearest" });
  }
  if (port || !chosenPort) scrolledToPort = port;
  if (picked && picked !== scrolledTo) {
    scrollWithinTable(document.querySelector(".event.selected"));
    byId("timeline").scrollIntoView({ block: "nearest" });
  }
  if (isTimelineComplete || !picked) scrolledTo = picked;
}

function scrollWithinTable(row) {
  const position = { left: scrollX, top: scrollY };
  row?.scrollIntoView({ block: "nearest" });
  scrollTo(position);
}

// A click anywhere in a row follows its link, unless the user is selecting text.
function findLink(target) {
  const row = target.closest("tbody tr");
  const isSelectingText = row && !getSelection().isCollapsed && row.contains(getSelection().focusNode);
  return target.closest('a[href^="#"]') ?? (isSelectingText ? null : row?.querySelector("a"));
}

// A link that its own click hides passes the focus on, or the keyboard would start again at the top of the page.
function onLinkClick(event) {
  const link = findLink(event.target);
  if (!link || event.ctrlKey || event.metaKey || event.shiftKey) return;
  event.preventDefault();
  select(link.getAttribute("href"));
  if (byId("host-rows").contains(link)) {
    overviewScrollY = scrollY;
    byId("banner-title").focus({ preventScroll: true });
  } else if (byId("event-rows").contains(link)) {
    scrolledTo = "";
    byId("timeline").hidden = false;
    byId("timeline-title").focus({ preventScroll: true });
  } else if (link === byId("all-ports")) {
    byId("events-title").focus({ preventScroll: true });
  }
}

addEventListener("render", () => {
  if (isRenderPending) return;
  isRenderPending = true;
  // A hidden tab gets no frames, but its title must still show the current health.
  if (document.hidden) setTimeout(render);
  else requestAnimationFrame(render);
});
addEventListener("hashchange", requestRender);
document.addEventListener("click", onLinkClick);
setInterval(() => document.hidden || requestRender(), CLOCK_INTERVAL_MS);
startConnection();
