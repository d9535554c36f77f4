// The ports as a tree, a row for each: its name, the link, the card at its other end, and what is the matter.

import {
  $,
  cause,
  clock,
  fill,
  isOver,
  link,
  make,
  named,
  outcome,
  picture,
  pieces,
  put,
  redraw,
  span,
} from "./common.js";

const SEEN_MS = 900; // what lasts for less stays in sight for so long
const FRESH_MS = 60000; // an outcome stands out for so long
const MANY = 25; // ports from which on they are shown as tiles, with a filter
const CROWD = 100; // ports from which on those that are well have a name and no more
const rows = new Map(); // name → its element

export function drawTree(now) {
  const ports = pieces("port", now.host).sort((one, other) => (one.port < other.port ? -1 : 1));
  const latest = new Map();
  for (const story of pieces("story", now.host)) {
    const known = latest.get(story.port);
    if (!known || known.at < story.at) latest.set(story.port, story);
  }
  const prefix = `port/${now.host}/`;
  for (const [name, row] of rows)
    if (!picture.has(name) || !name.startsWith(prefix)) {
      row.remove();
      rows.delete(name);
    }
  for (const port of ports) {
    const name = prefix + port.port;
    if (!rows.has(name)) rows.set(name, newRow());
    drawPort(rows.get(name), port, latest.get(port.port), now);
  }
  const places = new Map(); // how many rows of each list are in their place
  for (const port of ports) {
    const list = rows.get(prefix + port.above)?.lastChild ?? $("tree"),
      row = rows.get(prefix + port.port);
    const place = places.get(list) ?? 0;
    if (list.children[place] !== row) list.insertBefore(row, list.children[place] ?? null);
    places.set(list, place + 1);
  }
  $("filter").hidden = ports.length < MANY;
  $("tree").classList.toggle("many", ports.length >= MANY);
  $("tree").classList.toggle("crowd", ports.length >= CROWD);
  filter();
  drawNow(now, ports);
  return ports;
}

function newRow() {
  const item = make("li"),
    row = make("div", "port");
  const name = make("a", "name");
  name.append(make("b"), make("small"));
  const says = make("span", "says");
  says.append(make("span"), make("span"));
  const last = make("a", "last");
  last.append(make("span"), make("span"));
  const line = make("span", "link");
  line.append(make("span", "shield"), make("span", "speed"));
  row.append(name, line, make("span", "cards"), says, last);
  item.append(row, make("ul"));
  return item;
}

// What the registers said a moment ago, and what has been heard since: a recovery may take half a second.
function stateOf(port, story, host) {
  if (!story || isOver(host, story) || port.mood === "trouble") return port;
  const says = story.masked ? "Hotplug is masked" : cause(story);
  return {
    ...port,
    mood: "busy",
    masked: port.masked || story.masked,
    up: port.up && !story.down,
    says: port.held ? port.says : says,
  };
}

function drawPort(item, port, story, now) {
  const row = item.firstChild,
    at = Date.now();
  let state = stateOf(port, story, now.host);
  if (state.mood === "busy") item.seen = { state, until: at + SEEN_MS };
  else if (item.seen?.until > at) {
    state = item.seen.state;
    setTimeout(redraw, item.seen.until - at + 10);
  }
  const down = !state.up && state.mood !== "empty" && state.mood !== "well";
  row.className = `port ${state.mood}${down ? " down" : ""}${now.port === port.port ? " chosen" : ""}`;
  const [name, line, cards, says, last] = row.children;
  name.href = link(now.host, port.port);
  put(name.children[0], named(now.host, port.port));
  put(name.children[1], port.slot === null ? "" : port.port);
  put(line.children[0], state.masked ? "hotplug masked" : "");
  put(line.children[1], state.mood === "empty" ? "no link" : down ? "link down" : (port.link ?? "no response"));
  fill(cards, devicesOf(port.cards), drawCard);
  const held = port.held && `${port.held.what} for ${span(at / 1000 - port.held.since)} (${port.held.holder})`;
  put(says.children[0], held ? `${held}. ` : "");
  put(says.children[1], state.says);
  last.hidden = !story || !isOver(now.host, story);
  if (!last.hidden) {
    last.href = link(now.host, story.lease);
    const age = at - new Date(story.at) - story.took_s * 1000;
    last.className = `last${story.good === false ? " bad" : story.good && age < FRESH_MS ? " fresh" : ""}`;
    put(last.children[0], `${clock(story.at)}  ${cause(story)}. `);
    put(last.children[1], outcome(story));
  }
}

// The functions of a device are one card.
function devicesOf(cards) {
  const devices = new Map();
  for (const one of cards) {
    const device = `${one.function.slice(0, -2)} ${one.gone}`;
    devices.set(device, [...(devices.get(device) ?? []), one]);
  }
  return [...devices.values()];
}

function drawCard(functions) {
  const [first] = functions,
    card = make("span", `card${first.gone ? " gone" : ""}`);
  const places = functions.map((one, number) => (number ? one.function.slice(-2) : one.function.replace(/^0000:/, "")));
  card.append(
    make("span", "", `${first.kind}${first.gone ? ", removed" : ""}`),
    make(
      "small",
      "",
      `${places.join(" ")}${[first.driver, ...first.names]
        .filter(Boolean)
        .map((name) => ` · ${name}`)
        .join("")}`,
    ),
  );
  return card;
}

export function filter() {
  const wanted = $("find").value.trim().toLowerCase(),
    special = $("special").checked;
  for (const item of [...rows.values()].reverse()) {
    const row = item.firstChild;
    const fits =
      (!wanted || row.textContent.toLowerCase().includes(wanted)) && (!special || /busy|trouble/.test(row.className));
    item.hidden = !fits && ![...item.lastChild.children].some((below) => !below.hidden);
  }
}

// In one sentence, before everything else.
function drawNow(now, ports) {
  const states = ports.map((port) => rows.get(`port/${now.host}/${port.port}`).firstChild);
  const busy = states.filter((row) => row.classList.contains("busy")),
    trouble = states.filter((row) => row.classList.contains("trouble"));
  const told = [];
  const away = picture.get(`host/${now.host}/`)?.trouble;
  put($("about"), picture.get(`host/${now.host}/`)?.about ?? "");
  if (away) told.push(`${ports.length ? "This view may be out of date" : "No data from this host"}: ${away}.`);
  if (trouble.length)
    told.push(
      `${trouble.length === 1 ? "1 port needs" : `${trouble.length} ports need`} attention: ${trouble
        .slice(0, 5)
        .map((row) => row.querySelector("b").textContent)
        .join(", ")}.`,
    );
  const [one] = busy;
  // Not for how long: a screen reader would read that out every second.
  const state = one?.querySelector(".says").lastChild.textContent;
  if (busy.length === 1) told.push(`${one.querySelector("b").textContent}: ${state || "operation in progress"}.`);
  else if (busy.length) told.push(`Operations are in progress on ${busy.length} ports.`);
  if (away === null && !ports.length) told.push("This host has no PCI Express ports.");
  if (!told.length && ports.length) told.push(`${ports.length} ${ports.length === 1 ? "port" : "ports"}, no problems.`);
  put($("now"), told.join(" "));
  document.title = `${trouble.length ? `(${trouble.length}) ` : ""}Holdfast ${now.host}`;
}
