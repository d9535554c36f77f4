// The introduction and the buttons, which are shown only for a simulated host.

import { byId, element, renderList, setText, withCode } from "./dom.js";
import { ConnectionError, request } from "./requests.js";
import { select, urlOf } from "./selection.js";
import { arePortsStale, getHost, getPort, listPorts, portName, requestRender, server } from "./state.js";

const TIMEOUT_S = 160; // the server stops a command after 150 s
const DISMISSED_KEY = "holdfast-simulator-dismissed";
const BUTTONS = {
  error: ["Inject fatal error", "Inject a fatal error; the device is recovered and kept"],
  reset: ["Reset", "Reset the device; it is kept"],
  hold: ["Link down, held", "Take the link down for 3 s while the port is held; the device is kept"],
  drop: ["Link down, not held", "Take the link down for 3 s without a hold; hotplug removes the device and adds it again"],
  pull: ["Pull the card", "Remove the card from its slot"],
  power_on: ["Power on", "Power the slot on again"],
  release: ["Release quarantine", "Return the quarantined port to service"],
  insert: ["Insert the card", "Insert the card into its slot"],
};

let isDismissed = readDismissed();
let presses = []; // those that are running, and those that have ended since the last one began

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
  requestRender();
  try {
    localStorage.setItem(DISMISSED_KEY, String(value));
  } catch {
    // see readDismissed
  }
}

byId("dismiss").onclick = () => setDismissed(true);
byId("show-simulator").onclick = () => setDismissed(false);

export function renderSimulator({ host, port: selected, eventId }) {
  const isSimulated = Boolean(getHost(host)?.simulated);
  byId("simulator").hidden = !isSimulated || isDismissed;
  byId("show-simulator").hidden = !isSimulated || !isDismissed;
  byId("with-buttons").hidden = !server.buttons.length;
  byId("without-buttons").hidden = server.buttons.length > 0;
  const firstSlot = () => listPorts(host).find((port) => port.slot !== null && port.cards.length);
  const port = server.buttons.length ? (selected || eventId ? getPort(host, selected) : firstSlot()) : undefined;
  const card = port?.cards.find((card) => !card.removed);
  const title = port && [`Try it: ${portName(host, port.port)}`, card?.kind].filter(Boolean).join(", ");
  setText(byId("simulator-title"), title || "Simulator");
  renderButtons(host, port, card);
  renderResults(host, port);
}

function renderButtons(host, port, card) {
  const hadFocus = byId("buttons").contains(document.activeElement);
  // During a lease the buttons keep their places, or a double click would press another one.
  const mustWait = (button) =>
    (Boolean(port.lease) && button !== "pull") ||
    presses.some((press) => !press.result && press.button === button && press.port === port.port);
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
  if (!last?.result || document.activeElement !== byId("simulator-title")) return;
  byId("buttons").querySelector(`[name=${last.button}]:enabled`)?.focus({ preventScroll: true });
}

// A failure is shown until the port, which was unwell or busy, is in service again.
function renderResults(host, port) {
  const isWell = port?.health === "healthy" && !port.lease;
  for (const press of presses) press.hasSeenCause ||= press.hasFailed && !isWell;
  const isObsolete = (press) => press.host !== host || press.port !== port?.port || (press.hasSeenCause && isWell);
  presses = presses.filter((press) => !press.result || !isObsolete(press));
  const models = presses.map(({ button, result, hasFailed, startedAt }) => {
    const seconds = Math.floor((performance.now() - startedAt) / 5000) * 5; // a screen reader reads each change
    const progress = server.connected ? (seconds ? `running for ${seconds} s` : "running") : "no connection";
    return { text: result ?? `${BUTTONS[button][0]}: ${progress}…`, hasFailed };
  });
  renderList(byId("button-result"), models, ({ text, hasFailed }) => element("p", hasFailed ? "error-text" : "", ...withCode(text)));
}

async function run(command) {
  const press = { ...command, startedAt: performance.now() };
  presses = [...presses.filter((other) => !other.result), press];
  select(urlOf(command.host, command.port));
  try {
    const headers = { "X-Holdfast-Token": server.token, "Content-Type": "application/json" };
    const { body } = await request("/press", TIMEOUT_S, { method: "POST", body: JSON.stringify(command), headers });
    press.hasFailed = body.exit_code !== 0;
    const parts = [body.output.at(-1), press.hasFailed && `exit code ${body.exit_code}`].filter(Boolean);
    press.result = `$ ${body.command}: ${parts.join("; ") || "done"}`;
  } catch (error) {
    press.hasFailed = true;
    press.wasDisconnected = error instanceof ConnectionError;
    press.result = `${BUTTONS[command.button][0]}: ${error.message}`;
  }
  requestRender();
}
