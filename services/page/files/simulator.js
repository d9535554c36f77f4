// The introduction and the buttons, which are shown only for a simulated host.

import { byId, element, renderList, setText, withCode } from "./dom.js";
import { ConnectionError, request } from "./requests.js";
import { select, urlOf } from "./selection.js";
import { arePortsStale, getHost, getPort, listPorts, portName, requestRender, server } from "./state.js";

const TIMEOUT_S = 160; // the server stops a command after 150 s
const DISMISSED_KEY = "holdfast-simulator-dismissed";
const BUTTONS = {
  error: ["Inject fatal error", "Inject a fatal error; the device is recovered and kept"],
  reset: ["Reset", "Reset the device; if it does not work then, try stronger resets"],
  hold: ["Link down, held", "Take the link down for 3 s while the port is held; the device is kept"],
  drop: ["Link down, not held", "Take the link down for 3 s without a hold; hotplug removes the device and adds it again"],
  pull: ["Pull the card", "Remove the card from its slot"],
  power_on: ["Power on", "Power the slot on again"],
  release: ["Release quarantine", "Return the quarantined port to service"],
  insert: ["Insert the card", "Insert the card into its slot"],
};

let isDismissed = readDismissed();
let presses = []; // those that are running, and those that have ended since the last one began
const defaultPorts = new Map(); // by host: the target of the buttons until the user selects one

export const hasRunningButton = () => presses.some((press) => !press.result);

addEventListener("reconnect", () => {
  presses = presses.filter((press) => !press.wasDisconnected);
});

// A browser may forbid storage. The choice then lasts until the page is reloaded.
function readDismissed() {
  try {
    return localStorage.getItem(DISMISSED_KEY) === "true";
  } catch {
    return false;
  }
}

function setDismissed(value) {
  isDismissed = value;
  showControls(true);
  byId(isDismissed ? "show-simulator" : "dismiss").focus();
  requestRender();
  try {
    localStorage.setItem(DISMISSED_KEY, String(value));
  } catch {
    // see readDismissed
  }
}

byId("dismiss").onclick = () => setDismissed(true);
byId("show-simulator").onclick = () => setDismissed(false);

function showControls(isSimulated) {
  byId("simulator").hidden = !isSimulated || isDismissed;
  byId("show-simulator").hidden = !isSimulated || !isDismissed;
}

// The default is the first occupied slot, preferably one without DPC: a recovery resets the device only there.
// It is chosen once, because cards come and go.
function findTarget({ host, chosenPort, isSearching }) {
  if (isSearching) return undefined;
  if (!getPort(host, defaultPorts.get(host))) {
    const occupied = listPorts(host).filter((port) => port.slot !== null && port.cards.length);
    defaultPorts.set(host, (occupied.find((port) => !port.has_dpc) ?? occupied[0])?.port);
  }
  return getPort(host, chosenPort) ?? getPort(host, defaultPorts.get(host));
}

export function renderSimulator(selection) {
  const { host } = selection;
  showControls(Boolean(getHost(host)?.simulated));
  byId("with-buttons").hidden = !server.buttons.length;
  byId("without-buttons").hidden = server.buttons.length > 0;
  const port = server.buttons.length ? findTarget(selection) : undefined;
  const card = port?.cards.find((card) => !card.removed);
  const title = port && [`Try it: ${portName(host, port.port)}`, card?.kind].filter(Boolean).join(", ");
  setText(byId("simulator-title"), title || "Simulator");
  renderButtons(host, port, card);
  renderResults(host);
}

function isRunning({ host, port, button }) {
  return presses.some((press) => !press.result && press.host === host && press.port === port && press.button === button);
}

function renderButtons(host, port, card) {
  const hadFocus = byId("buttons").contains(document.activeElement);
  // During a lease the buttons keep their places, or a double click would press another one.
  const mustWait = (button) => (Boolean(port.lease) && button !== "pull") || isRunning({ host, port: port.port, button });
  const models = (port?.buttons ?? []).map((button) => ({
    command: { host, button, port: port.port, card: card?.function ?? port.port },
    disabled: arePortsStale(host) || mustWait(button),
  }));
  renderList(byId("buttons"), models, ({ command, disabled }) => {
    const [label, title] = BUTTONS[command.button];
    return Object.assign(element("button", "", label), { title, disabled, name: command.button, onclick: () => run(command) });
  });
  if (hadFocus && !byId("buttons").contains(document.activeElement)) byId("simulator-title").focus({ preventScroll: true });
  // The focus waits at the title until the command has ended, and then returns to the same button if there is one.
  const last = presses.at(-1);
  if (!last?.result || last.port !== port?.port || document.activeElement !== byId("simulator-title")) return;
  byId("buttons").querySelector(`[name=${last.button}]:enabled`)?.focus({ preventScroll: true });
}

// A result is shown until the next press, whichever port is selected. A failure is shown only until its port, which
// was unwell or busy, is in service again.
function renderResults(host) {
  const isWell = (press) => {
    const port = getPort(press.host, press.port);
    return port?.health === "healthy" && !port.lease;
  };
  for (const press of presses) press.hasSeenCause ||= press.host === host && press.hasFailed && !isWell(press);
  presses = presses.filter((press) => !(press.hasSeenCause && isWell(press)));
  const models = presses.filter((press) => press.host === host).map(buildResultModel);
  renderList(byId("button-result"), models, ({ text, output, hasFailed }) =>
    element("div", "", element("p", hasFailed ? "error-text" : "", ...withCode(text)), output && element("pre", "", output)),
  );
}

function buildResultModel({ host, port, button, result, output, hasFailed, startedAt }) {
  const seconds = Math.floor((performance.now() - startedAt) / 5000) * 5; // a screen reader reads each change
  const progress = server.connected ? (seconds ? `running for ${seconds} s` : "running") : "no connection";
  return { text: `${BUTTONS[button][0]} at ${portName(host, port)}: ${result ?? `${progress}…`}`, output, hasFailed };
}

async function run(command) {
  if (isRunning(command)) return; // its button is disabled only in the next frame
  const press = { ...command, startedAt: performance.now() };
  presses = [...presses.filter((other) => !other.result), press];
  select(urlOf(command.host, command.port));
  requestRender(); // `select` requests no render if the port is already selected
  try {
    const headers = { "X-Holdfast-Token": server.token, "Content-Type": "application/json" };
    const { body } = await request("/press", TIMEOUT_S, { method: "POST", body: JSON.stringify(command), headers });
    press.hasFailed = body.exit_code !== 0;
    press.result = press.hasFailed ? `failed with exit code ${body.exit_code}` : "done";
    press.output = [`$ ${body.command}`, ...body.output].join("\n");
  } catch (error) {
    press.hasFailed = true;
    press.wasDisconnected = error instanceof ConnectionError;
    press.result = error.message;
  }
  requestRender();
}
