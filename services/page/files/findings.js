// The diagnoses of the selected port and of those below it, or of all ports.

import { byId, capitalize, element, formatDate, renderList, withCode } from "./dom.js";
import { describePastDevice, getPort, listItems, newestFirst, portName, portOf } from "./state.js";

function isAtOrBelow(host, address, top) {
  let port = portOf(host, address);
  while (port && port.port !== top) port = getPort(host, port.parent_port);
  return Boolean(port);
}

export function renderFindings({ host, port, eventId }) {
  const models = new Map(); // only the newest of equal findings
  for (const finding of listItems("finding", host).sort(newestFirst)) {
    if ((port || eventId) && !isAtOrBelow(host, finding.port, port)) continue;
    const title = `${portName(host, finding.port)}: ${finding.title}`;
    const device = describePastDevice(host, finding.port, finding.device);
    const note = [formatDate(finding.at), device, capitalize(finding.certainty)].join(" · ");
    if (!models.has(title + device)) models.set(title + device, { title, note, why: finding.why, advice: finding.advice });
  }
  byId("findings").hidden = !models.size;
  renderList(byId("findings").querySelector("div"), [...models.values()], ({ title, note, why, advice }) =>
    element(
      "article",
      "",
      element("h3", "", title),
      element("small", "", note),
      element("p", "", ...withCode(why)),
      element("ul", "", ...advice.map((step) => element("li", "", ...withCode(step)))),
    ),
  );
}
