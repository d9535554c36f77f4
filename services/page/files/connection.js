// Keep the event stream from the server open, and apply its updates to the view state.

import { selectHost } from "./selection.js";
import { getOverview, items, requestRender, server, setServerTime, storeItem } from "./state.js";

const SILENCE_TIMEOUT_MS = 9000; // the server sends a keepalive every 3 s
const LOADING_TIMEOUT_MS = 15000;
const CHECK_INTERVAL_MS = 1000;
const HIDDEN_TIMEOUT_MS = 10000; // a hidden tab closes its stream, because a browser has only six connections

const unconfirmed = new Set(); // items that the server has not sent since the last reconnect
let source = null;
let streamedHost = ""; // of several, the server sends only this host and the overview
let lastActivityAt = 0;
let hiddenTimer = 0;

function setConnected(connected) {
  server.connected = connected;
  if (connected) server.lastMessageAt = lastActivityAt = Date.now();
  requestRender();
}

function onHello(event) {
  Object.assign(server, JSON.parse(event.data));
  for (const name of items.keys()) unconfirmed.add(name);
  dispatchEvent(new Event("reconnect"));
}

function onUpdate(event) {
  const { changed = {}, removed = [] } = JSON.parse(event.data);
  for (const [name, item] of Object.entries(changed)) {
    storeItem(name, item);
    unconfirmed.delete(name);
  }
  // Once a host's data are current, the server has sent all of its items.
  const currentHosts = Object.keys(changed)
    .filter((name) => name.startsWith("host/") && items.get(name).stale_reason === null)
    .map((name) => items.get(name).host);
  // Until then its last ports and events are kept, and shown as stale. Its health is not kept.
  const obsolete = [...unconfirmed].filter((name) => {
    const [kind, host] = name.split("/");
    const isStreamed = host && (getOverview() ? host === streamedHost : server.hosts.includes(host));
    return kind === "host" || !isStreamed || currentHosts.includes(host);
  });
  for (const name of [...removed, ...obsolete]) {
    items.delete(name);
    unconfirmed.delete(name);
  }
}

// One follows each update.
function onBeat(event) {
  setServerTime(Number(event.data));
  setConnected(true);
}

function disconnect() {
  source?.close();
  source = null;
  setConnected(false);
}

function connect() {
  disconnect();
  openStream();
}

function startLoading() {
  server.loadingUntil = Date.now() + LOADING_TIMEOUT_MS;
}

function onConnectionLost() {
  server.loadingUntil = 0;
  setConnected(false);
}

function suspend() {
  disconnect();
  onConnectionLost();
}

// Switch the stream when another host is selected.
export function followSelection() {
  const host = getOverview() ? selectHost() : "";
  if (host === streamedHost) return;
  streamedHost = host;
  if (server.connected) startLoading();
  if (source) openStream();
}

function openStream() {
  source?.close();
  lastActivityAt = Date.now();
  const query = streamedHost && `?${new URLSearchParams({ host: streamedHost })}`;
  source = new EventSource(`${location.origin}/events${query}`);
  source.addEventListener("hello", onHello);
  source.addEventListener("beat", onBeat);
  source.onmessage = onUpdate;
  source.onerror = onConnectionLost;
}

export function startConnection() {
  startLoading();
  connect();
  setInterval(() => {
    const isDead = source?.readyState === EventSource.CLOSED || Date.now() - lastActivityAt > SILENCE_TIMEOUT_MS;
    if (!isDead || document.hidden) return;
    if (server.connected) onConnectionLost();
    connect();
  }, CHECK_INTERVAL_MS);
  document.addEventListener("visibilitychange", () => {
    clearTimeout(hiddenTimer);
    if (document.hidden) hiddenTimer = setTimeout(suspend, HIDDEN_TIMEOUT_MS);
    else if (!source) {
      startLoading();
      connect();
    }
  });
}
