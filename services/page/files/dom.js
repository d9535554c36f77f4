// DOM and formatting helpers. Text from hosts, devices and logs is only ever assigned to `textContent`.

// Control and bidirectional formatting characters would hide or reorder the text around them.
const UNPRINTABLE = /[\u0000-\u0008\u000b-\u001f\u007f-\u009f\u061c\u200e\u200f\u202a-\u202e\u2066-\u2069]/g;
const printable = (text) =>
  String(text).replace(UNPRINTABLE, (character) => `\\u${character.charCodeAt(0).toString(16).padStart(4, "0")}`);

export const byId = (id) => document.getElementById(id);

// Children may be elements or strings; empty ones are skipped.
export function element(tag, className = "", ...children) {
  const node = document.createElement(tag);
  if (className) node.className = className;
  node.append(...children.filter(Boolean).map((child) => (child instanceof Node ? child : printable(child))));
  return node;
}

export function anchor(href, ...children) {
  return Object.assign(element("a", "", ...children), { href });
}

// An unchanged text is not assigned again, because a screen reader would repeat it.
export function setText(node, text) {
  if (node.textContent !== printable(text)) node.textContent = printable(text);
}

// Show one child per model. Only changed models are rebuilt, so focus and text selection survive elsewhere.
export function renderList(parent, models, build) {
  const existing = new Map([...parent.children].map((child) => [child.modelKey, child]));
  const focusedHref = parent.contains(document.activeElement) && document.activeElement.getAttribute("href");
  const children = models.map((model) => {
    const modelKey = JSON.stringify(model);
    const child = existing.get(modelKey) ?? Object.assign(build(model), { modelKey });
    existing.delete(modelKey);
    return child;
  });
  const kept = new Set(children);
  for (const child of [...parent.children]) if (!kept.has(child)) child.remove();
  children.forEach((child, index) => {
    if (parent.children[index] !== child) parent.insertBefore(child, parent.children[index] ?? null);
  });
  if (focusedHref && !parent.contains(document.activeElement))
    [...parent.querySelectorAll("a")].find((link) => link.getAttribute("href") === focusedHref)?.focus();
}

// A line may break only between two words, and not at the hyphens of an option.
export const code = (text) =>
  element("code", "", ...text.split(/( )/).map((word) => (word.trim() ? element("span", "", word) : word)));

// Split at backticks, and show the quoted parts as code.
export const withCode = (text) => text.split("`").map((part, index) => (index % 2 ? code(part) : part));

export const badge = (className, label) => element("span", `badge ${className}`, label);
export const capitalize = (text) => text.charAt(0).toUpperCase() + text.slice(1);
export const plural = (count, noun) => `${count} ${noun}${count === 1 ? "" : "s"}`;

const twoDigits = (number) => String(number).padStart(2, "0");

// In the browser's time zone.
export function formatDate(timestamp) {
  const date = new Date(timestamp);
  const day = [date.getFullYear(), date.getMonth() + 1, date.getDate()].map(twoDigits).join("-");
  return `${day} ${[date.getHours(), date.getMinutes(), date.getSeconds()].map(twoDigits).join(":")}`;
}

export function formatDuration(seconds) {
  if (seconds < 1) return `${Math.round(seconds * 1000)} ms`;
  return seconds < 100 ? `${seconds.toFixed(1)} s` : `${Math.round(seconds / 60)} min`;
}
