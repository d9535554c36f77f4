// Requests to the web UI's server. Each ends with a response, or with an error that a user can understand.

// The server could not be reached. The message is obsolete once the event stream has reconnected.
export class ConnectionError extends Error {}

export async function request(path, timeout_s, options = {}) {
  const timeout = AbortSignal.timeout(1000 * timeout_s);
  const signal = AbortSignal.any([timeout, options.signal].filter(Boolean));
  let response, text;
  try {
    response = await fetch(`${location.origin}${path}`, { ...options, signal });
    text = await response.text();
  } catch {
    const why = timeout.aborted ? `has not replied within ${timeout_s} s` : "cannot be reached";
    throw new ConnectionError(`the web UI's server ${why}`);
  }
  const body = response.headers.get("Content-Type") === "application/json" ? JSON.parse(text) : null;
  if (!response.ok) throw new Error(body?.error ?? (text.trim() || `HTTP status ${response.status}`));
  return { body, headers: response.headers };
}
