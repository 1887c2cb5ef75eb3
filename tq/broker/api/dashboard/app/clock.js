/**
 * @file The broker's clock, taken from the event stream. Ages use it because the browser's clock may be
 * minutes off.
 */

let offsetMs = 0;

/** Record the broker's current time. @param {string} at ISO 8601 */
export function syncClock(at) {
  const theirs = Date.parse(at);
  if (Number.isFinite(theirs)) offsetMs = theirs - Date.now();
}

/** Estimated broker time in Unix milliseconds. */
export function nowMs() {
  return Date.now() + offsetMs;
}
