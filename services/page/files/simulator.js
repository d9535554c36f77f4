// The introduction and the buttons, which are shown only for a simulated host.

import { byId, element, renderList, setText } from "./dom.js";
import { getHost, listPorts, portName, requestRender, server } from "./state.js";

const DISMISSED_KEY = "holdfast-simulator-dismissed";
const BUTTONS = {
  error: ["Inject fatal error", "Inject a fatal error; the device is recovered and kept"],
  reset: ["Reset", "Reset the device; it is kept"],
  hold: ["Link down, held", "Take the link down for 3 s while the port is held; the device is kept"],
  drop: ["Link down, not held", "Take the link down for 3 s without a hold; hotplug removes the device and adds it again"],
  pull: ["Pull the card", "Remove the card from its slot"],
  release: ["Release quarantine", "Return the quarantined port to service"],
  insert: ["Insert the card", "Insert the card into its slot again"],
};

let isDismissed = readDismissed();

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

export function renderSimulator({ host, port: selected }) {
  const isSimulated = Boolean(getHost(host)?.simulated);
  byId("simulator").hidden = !isSimulated || isDismissed;
  byId("show-simulator").hidden = !isSimulated || !isDismissed;
  const withCards = listPorts(host).filter((port) => port.cards.length);
  const port = withCards.find((port) => (selected ? port.port === selected : port.slot !== null));
  const card = port?.cards[0];
  const names = card ? server.buttons.filter((name) => isApplicable(name, port, card)) : [];
  setText(byId("simulator-title"), names.length ? `Try it: ${portName(host, port.port)}, ${card.kind}` : "Simulator");
  byId("with-buttons").hidden = !server.buttons.length;
  byId("without-buttons").hidden = server.buttons.length > 0;
  const requests = names.map((button) => ({ host, button, port: port.port, card: card.function }));
  renderList(byId("buttons"), requests, (request) => {
    const [label, title] = BUTTONS[request.button] ?? [request.button, ""];
    const button = Object.assign(element("button", "", label), { title });
    button.onclick = () => press(button, request);
    return button;
  });
}

function isApplicable(name, port, card) {
  if (port.quarantined) return name === "release";
  return card.removed ? name === "insert" : name !== "release" && name !== "insert";
}

async function press(button, request) {
  button.disabled = true;
  setText(byId("button-result"), `${button.title}.`);
  try {
    const response = await fetch(`${location.origin}/press`, {
      method: "POST",
      body: JSON.stringify(request),
      headers: { "X-Holdfast-Token": server.token, "Content-Type": "application/json" },
    });
    const { command, exit_code: code, output, error } = await response.json();
    setText(byId("button-result"), response.ok ? `$ ${command}: ${output.at(-1) ?? `exit code ${code}`}` : error);
  } catch (error) {
    setText(byId("button-result"), error.message);
  }
  button.disabled = false;
}
