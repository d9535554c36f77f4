// What has happened: one lease in a few words, as `holdfast timeline` draws it and as `holdfast logs` tells it.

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

const LISTED_MAX = 30;
const AGAIN_MS = 250; // a story that goes on is asked for no more often
let asking = false;
let shown = {}; // which story was asked for, and how far it had come
let tale = null; // the answer

// After a lost connection everything is asked for anew.
export const forget = () => {
  shown = {};
};

export function drawStories(now) {
  const stories = pieces("story", now.host).filter((one) => !now.port || one.port === now.port);
  stories.sort((one, other) => (one.at < other.at ? 1 : -1));
  const one = now.lease
    ? (picture.get(`story/${now.host}/${now.lease}`) ?? { lease: now.lease, facts: 0 })
    : stories[0];
  $("earlier").hidden = !stories.length;
  const listed = stories.slice(0, LISTED_MAX).map((story) => ({
    at: clock(story.at),
    text: `${named(now.host, story.port)}: ${cause(story)}. ${outcome(story)}`,
    href: link(now.host, story.lease),
    told: story.lease === one?.lease,
  }));
  fill($("earlier").querySelector("ul"), listed, ({ at, text, href, told }) => {
    const item = make("li"),
      to = make("a", "", text);
    to.href = href;
    if (told) to.setAttribute("aria-current", "true");
    item.append(make("small", "", at), to);
    return item;
  });
  if (!one) {
    put(
      $("story-title"),
      now.port ? `No recoveries at ${named(now.host, now.port)} yet` : "No recoveries yet",
    );
    put($("story-about"), "");
    fill($("marks"), []);
    $("told").hidden = $("lanes").hidden = true;
    tale = null;
    shown = {};
    return undefined;
  }
  if (one.port) drawMarks(now, one);
  else fill($("marks"), []);
  const key = `${now.host}/${one.lease}`;
  if (shown.key !== key || shown.facts !== one.facts) tellStory(now.host, one, key);
  return one;
}

function drawMarks(now, story) {
  put($("story-title"), `${named(now.host, story.port)}: ${cause(story)}`);
  const state = isOver(now.host, story) ? `took ${span(story.took_s)}` : "in progress";
  put(
    $("story-about"),
    `${clock(story.at)}, ${state}. Lease ${story.lease}${story.by ? `, held by ${story.by.replace(/^hold /, "")}` : ""}`,
  );
  const marks = story.marks.map((mark) => ({ ...mark, kind: / masked|deferred/.test(mark.text) ? "held" : "" }));
  if (story.fate) marks.push({ text: story.fate, kind: story.good ? "good" : story.good === false ? "bad" : "" });
  fill($("marks"), marks, ({ text, at_s, kind }) => {
    const item = make("li", kind, text);
    if (at_s !== undefined) item.prepend(make("small", "", `+${span(at_s)}`));
    return item;
  });
}

async function tellStory(host, story, key) {
  if (asking) return;
  asking = true;
  shown = { key, facts: story.facts };
  try {
    const answer = await fetch(`${location.origin}/story?${new URLSearchParams({ host, lease: story.lease })}`);
    const told = await answer.json();
    if (!answer.ok) throw new Error(told.error);
    if (!story.port) put($("story-title"), `${named(host, told.port)}: ${cause(told)}`);
    if (!story.port) put($("story-about"), `${new Date(told.at).toLocaleString()}. Lease ${told.lease}`);
    tale = { ...told, began: performance.now() - 1000 * told.now_s };
    drawLanes();
    $("lines").replaceChildren(
      ...told.lines.map((line) => {
        const item = make("li");
        item.append(
          make("small", "", `+${line.since_s.toFixed(3)} s`),
          make("small", "", line.service),
          make("span", "", line.text),
        );
        return item;
      }),
    );
    $("told").hidden = $("lanes").hidden = false;
  } catch (error) {
    if (!story.port) {
      put($("story-title"), "Cannot load this lease");
      put($("story-about"), error.message);
      $("told").hidden = $("lanes").hidden = true;
      tale = null;
    }
  }
  setTimeout(() => {
    asking = false;
    redraw();
  }, AGAIN_MS);
}

// While a story goes on, what has no end yet grows.
function drawLanes() {
  const now = (performance.now() - tale.began) / 1000,
    length = tale.over ? tale.length_s : Math.max(tale.length_s, now);
  put($("length"), span(length));
  $("lanes").tBodies[0].replaceChildren(
    ...tale.lanes.map((lane) => {
      const last = lane.bars.at(-1);
      if (tale.over || !last.open) return drawLane(lane, length);
      const bars = lane.bars.map((bar) => (bar.open ? { ...bar, end: length } : bar));
      return drawLane({ ...lane, bars, result: `${span(length - last.start)} so far` }, length);
    }),
  );
}
setInterval(() => {
  if (tale && !tale.over && !document.hidden) drawLanes();
}, 500);

function drawLane(lane, length) {
  const kind = /^mask/.test(lane.name)
    ? "mask"
    : /^(containment|link down|error)/.test(lane.name)
      ? "down"
      : /^kept/.test(lane.name)
        ? "kept"
        : "";
  const row = make("tr", kind),
    head = make("th", "", lane.name),
    chart = make("td"),
    when = make("div", "when"),
    result = make("td", "", lane.result);
  head.scope = "row";
  head.title = lane.name;
  result.title = lane.result;
  for (const bar of lane.bars) {
    const drawn = make("i", bar.end === bar.start ? "moment" : "");
    drawn.style.left = `${(100 * bar.start) / length}%`;
    if (bar.end !== bar.start) drawn.style.width = `${(100 * (bar.end - bar.start)) / length}%`;
    when.append(drawn);
  }
  chart.append(when);
  row.append(head, chart, result);
  return row;
}

// A finding belongs to the last story that its port had by then. Shown are those of the story that is told, and of none.
export function drawFindings(now, told) {
  const stories = pieces("story", now.host).sort((one, other) => (one.at < other.at ? 1 : -1)),
    found = new Map();
  for (const one of pieces("finding", now.host)) {
    const story = stories.find((story) => story.port === one.port && story.at <= one.at);
    if (story ? story.lease === told?.lease : !now.port || now.port === one.port)
      found.set(`${one.port} ${one.title}`, one);
  }
  $("findings").hidden = !found.size;
  fill($("findings").querySelector("div"), [...found.values()].reverse(), (one) => {
    const made = make("article"),
      advice = make("ul");
    advice.append(...one.advice.map(withCode));
    made.append(
      make("h3", "", `${named(now.host, one.port)}: ${one.title}`),
      make("small", "", `${clock(one.at)}, ${one.certainty}`),
      make("p", "", one.why),
      advice,
    );
    return made;
  });
}

// Advice has its commands between backticks.
function withCode(text) {
  const item = make("li");
  item.append(...text.split("`").map((part, number) => (number % 2 ? make("code", "", part) : part)));
  return item;
}
