// The page in the browser: what is drawn when, the connection, the buttons, and kernel logs.

import { $, chosen, clock, fill, link, make, named, picture, pieces, put, redraw, server } from "./common.js";
import { drawFindings, drawStories, forget } from "./story.js";
import { drawTree, filter } from "./tree.js";

const SILENCE_MS = 25000; // the server says something every 10 s
const HIDDEN_MS = 10000; // a tab that nobody sees gives its connection back: a browser has six
const BUTTONS = {
  error: ["Fatal error", "Inject a fatal error; the device is recovered and kept"],
  reset: ["Reset", "Reset the device; it is kept"],
  hold: ["Link down, held", "Take the link down for 3 s while the port is held; the device is kept"],
  drop: [
    "Link down, not held",
    "Take the link down for 3 s without a hold; hotplug removes the device and adds it again",
  ],
  pull: ["Pull the card", "Remove the card from its slot"],
  release: ["Release quarantine", "Return the quarantined port to service"],
  insert: ["Put it back", "Insert the card into its slot again"],
};

// --- Buttons, on a bench ---

function drawButtons(now, ports) {
  const card = (port) => port?.cards[0]?.function;
  const usual = ports.find((port) => port.slot !== null && card(port));
  const port = now.port ? ports.find((one) => one.port === now.port) : usual;
  $("try").hidden = !server.buttons.length || !card(port);
  if ($("try").hidden) return;
  if (!$("pressed").textContent) put($("pressed"), "Each button runs a holdfast command on the simulator.");
  put($("try-title"), `Try it: ${named(now.host, port.port)}, ${port.cards[0].kind}`);
  const only = port.quarantined ? "release" : port.cards[0].gone ? "insert" : "";
  const known = server.buttons.filter((button) => (only ? button === only : !["release", "insert"].includes(button)));
  const presses = known.map((button) => ({ host: now.host, button, port: port.port, card: card(port) }));
  fill($("buttons"), presses, (what) => {
    const [text, title] = BUTTONS[what.button] ?? [what.button, ""],
      made = make("button", "", text);
    made.title = title;
    made.onclick = () => press(made, what);
    return made;
  });
}

async function press(button, what) {
  button.disabled = true;
  put($("pressed"), `${button.title}.`);
  try {
    const answer = await fetch(`${location.origin}/press`, {
      method: "POST",
      body: JSON.stringify(what),
      headers: { "X-Holdfast-Token": server.token, "Content-Type": "application/json" },
    });
    const told = await answer.json();
    put($("pressed"), answer.ok ? `$ ${told.command}: ${told.said.at(-1) ?? "done"}` : told.error);
  } catch (error) {
    put($("pressed"), error.message);
  }
  button.disabled = false;
}

// --- All together ---

let drawing = false;
addEventListener("redraw", () => {
  if (!drawing) requestAnimationFrame(draw);
  drawing = true;
});

function draw() {
  drawing = false;
  const now = chosen();
  const hosts = server.hosts.map((host) => {
    const trouble = pieces("port", host).filter((port) => port.mood === "trouble").length;
    return { href: link(host, ""), text: trouble ? `${host} (${trouble})` : host, current: host === now.host };
  });
  fill($("hosts"), hosts, ({ href, text, current }) => {
    const to = make("a", "", text);
    to.href = href;
    if (current) to.setAttribute("aria-current", "true");
    return to;
  });
  const ports = drawTree(now);
  drawFindings(now, drawStories(now));
  drawButtons(now, ports);
}

setInterval(() => {
  if (!document.hidden && document.querySelector(".busy")) redraw(); // for how long it has been held
}, 1000);

// --- The connection: whatever ends it, it is made again ---

const stale = new Set(); // names that a server that was started anew has not spoken of yet
let source = null,
  heard = 0,
  away = 0;
function listen() {
  source?.close();
  source = new EventSource(`${location.origin}/events`);
  heard = Date.now();
  source.addEventListener("hello", (event) => {
    Object.assign(server, JSON.parse(event.data));
    forget();
    for (const name of picture.keys()) {
      if (server.hosts.includes(name.split("/")[1])) stale.add(name);
      else picture.delete(name);
    }
    alive();
  });
  source.addEventListener("beat", alive);
  source.onmessage = (event) => {
    const { set = {}, gone = [] } = JSON.parse(event.data);
    for (const [name, piece] of Object.entries(set)) {
      picture.set(name, { ...piece, received: Date.now() });
      stale.delete(name);
    }
    // A host that answers comes after all that it has.
    const told = Object.entries(set)
      .filter(([name, piece]) => name.startsWith("host/") && !piece.trouble)
      .map(([, piece]) => piece.host);
    for (const name of [...gone, ...[...stale].filter((name) => told.includes(name.split("/")[1]))]) {
      picture.delete(name);
      stale.delete(name);
    }
    alive();
    redraw();
  };
  source.onerror = lost;
}
function alive() {
  heard = Date.now();
  document.body.classList.remove("lost");
  put($("connection"), "● live");
}
function lost() {
  if (!document.body.classList.contains("lost"))
    put($("connection"), `Connection lost at ${clock(Date.now())}; reconnecting`);
  document.body.classList.add("lost");
}
setInterval(() => {
  if (document.hidden) return;
  if (source?.readyState === EventSource.CLOSED || Date.now() - heard > SILENCE_MS) {
    lost();
    listen();
  }
}, 2000);
document.addEventListener("visibilitychange", () => {
  clearTimeout(away);
  if (document.hidden)
    away = setTimeout(() => {
      source?.close();
      source = null;
    }, HIDDEN_MS);
  else if (!source) listen();
});

// --- A kernel log, pasted or dropped ---

const form = $("explain").querySelector("form"),
  frame = $("explain").querySelector("iframe");
$("log").addEventListener("input", () => {
  $("file").value = "";
});
form.addEventListener("submit", () => {
  frame.hidden = false;
  frame.scrollIntoView({ block: "nearest" });
});
for (const [name, over] of [
  ["dragover", true],
  ["dragleave", false],
  ["drop", false],
]) {
  document.addEventListener(name, (event) => {
    if (!event.dataTransfer?.types.includes("Files")) return;
    event.preventDefault();
    document.body.classList.toggle("drop", over);
    if (name !== "drop") return;
    $("log").value = "";
    $("file").files = event.dataTransfer.files;
    form.requestSubmit();
  });
}

addEventListener("hashchange", redraw);
$("find").addEventListener("input", filter);
$("special").addEventListener("change", filter);
$("tree").addEventListener("click", (event) => {
  if (event.target.closest("a")) $("story-title").focus({ preventScroll: innerWidth > 990 });
});
listen();
