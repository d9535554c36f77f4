// What all parts of the page use: the copy of the server's picture, where we are in it, and how something is written.

// Whatever comes from a host, a device, a driver or a log is put in by `textContent` alone, so it stays text.

const UNHEARD_MS = 5000;
export const picture = new Map(); // name → piece
export const server = { hosts: [], token: "", buttons: [] };

export const CAUSES = {
  dpc: "DPC recovery",
  edr: "EDR recovery (firmware-first)",
  aer_fatal: "Fatal AER recovery",
  aer_nonfatal: "Non-fatal AER recovery",
  user_reset: "Requested reset",
  hold: "Hold",
  slot: "Slot operation",
  repair: "Repair of a leftover mask or reset",
  lift: "Release from quarantine",
  second_stage: "Second-stage recovery",
};

export const $ = (id) => document.getElementById(id);
export const make = (tag, className = "", text = "") => {
  const made = document.createElement(tag);
  made.className = className;
  made.textContent = text;
  return made;
};
export const put = (element, text) => {
  if (element.textContent !== text) element.textContent = text;
};
export const pieces = (kind, host) =>
  [...picture].filter(([name]) => name.startsWith(`${kind}/${host}/`)).map(([, piece]) => piece);
export const clock = (at) => new Date(at).toLocaleTimeString([], { hour12: false });
export const span = (s) =>
  s < 1 ? `${Math.round(s * 1000)} ms` : s < 100 ? `${s.toFixed(1)} s` : `${Math.round(s / 60)} min`;

// Make the children of an element anew where what they tell has changed. A link that has the focus keeps it.
export function fill(element, told, build = (one) => one) {
  const key = JSON.stringify(told);
  if (element.key === key) return;
  element.key = key;
  const held = element.contains(document.activeElement) ? document.activeElement.getAttribute("href") : null;
  element.replaceChildren(...told.map(build));
  if (held !== null) [...element.querySelectorAll("a")].find((one) => one.getAttribute("href") === held)?.focus();
}

// What is looked at: `#host/port` or `#host/lease`, a link that can be sent to somebody.
export function chosen() {
  const [host, what = ""] = location.hash.slice(1).split("/", 2);
  const known = server.hosts.includes(host) ? host : (server.hosts[0] ?? "");
  return { host: known, port: what.includes(":") ? what : "", lease: what.includes(":") ? "" : what };
}
export const link = (host, what) => `#${host}/${what}`;
export const named = (host, port) => {
  const row = picture.get(`port/${host}/${port}`);
  return row && row.slot !== null ? `Slot ${row.slot}` : `Port ${port.replace(/^0000:/, "")}`;
};
export const outcome = (story) => story.fate ?? story.marks.at(-1)?.text ?? "";

// A story whose end was never told, as somebody died, is over when no lease covers its port any more.
export const isOver = (host, story) =>
  story.over || (!picture.get(`port/${host}/${story.port}`)?.held && Date.now() - story.received > UNHEARD_MS);
export const cause = (story) => CAUSES[story.cause] ?? "Lease";

// Everything is drawn together, once for all that comes between two frames.
export const redraw = () => dispatchEvent(new Event("redraw"));
