// The form that explains a pasted, chosen or dropped kernel log.

import { byId, element, setText } from "./dom.js";
import { ConnectionError, request } from "./requests.js";
import { requestRender, server } from "./state.js";

const FORM_OVERHEAD_BYTES = 4096;
const TIMEOUT_S = 300; // for the upload, the submissions of others, and at most 120 s of analysis
const form = byId("explain").querySelector("form");
let running = null; // the submission in progress: when it began, and how to cancel it
let failure = null;

// The server closes the connection when an upload is too large, and a browser would then hide its message.
function checkSize() {
  const text = byId("log").value.replaceAll("\n", "\r\n"); // as the form encodes it
  const bytes = [new Blob([text]), ...byId("file").files].reduce((sum, blob) => sum + blob.size, FORM_OVERHEAD_BYTES);
  if (bytes > server.max_upload_bytes)
    throw new Error(`the log exceeds the limit of ${server.max_upload_bytes >> 20} MiB; compress it, or run holdfast explain`);
}

export function renderExplain() {
  const seconds = running && Math.floor((performance.now() - running.startedAt) / 1000);
  const state = server.connected ? `${seconds} s` : "no connection to the web UI's server";
  setText(byId("explain-progress"), running ? `Explaining the log… ${state}` : "");
  setText(byId("upload-error"), failure ? `Cannot explain the log: ${failure.message}` : "");
}

// The report is loaded into a new frame. Navigating a frame would add to the browser's history.
async function explain() {
  running?.controller.abort();
  const own = (running = { startedAt: performance.now(), controller: new AbortController() });
  setFailure(null);
  byId("report").replaceChildren();
  try {
    checkSize();
    const options = { method: "POST", body: new FormData(form), signal: own.controller.signal };
    const { headers } = await request("/explain", TIMEOUT_S, options);
    const src = `${location.origin}${headers.get("Content-Location")}`;
    byId("report").replaceChildren(Object.assign(element("iframe"), { src, title: "Diagnosis of the kernel log" }));
  } catch (error) {
    if (running === own) failure = error;
  }
  if (running !== own) return;
  running = null;
  renderExplain();
  byId("explain").scrollIntoView({ block: "nearest" });
}

function setFailure(error) {
  failure = error;
  requestRender();
}

// The latest input replaces the other one, and any message about it.
for (const [id, other] of [["log", "file"], ["file", "log"]]) {
  byId(id).addEventListener("input", () => {
    byId(other).value = "";
    setFailure(null);
  });
}
addEventListener("reconnect", () => failure instanceof ConnectionError && setFailure(null));

form.addEventListener("submit", (event) => {
  event.preventDefault();
  byId("explain").scrollIntoView({ block: "nearest" });
  explain();
});

for (const type of ["dragover", "dragleave", "drop"]) {
  document.addEventListener(type, (event) => {
    if (!event.dataTransfer?.types.includes("Files")) return;
    event.preventDefault();
    document.body.classList.toggle("drop", type === "dragover");
    if (type !== "drop") return;
    byId("log").value = "";
    byId("file").files = event.dataTransfer.files;
    form.requestSubmit();
  });
}
