/** The worker's log, on standard error: text on a terminal, and otherwise JSON lines like those of `tq-worker`. */

export type Level = "info" | "warning" | "error";

export function log(
  level: Level,
  event: string,
  message: string,
  fields: Record<string, unknown> = {},
): void {
  const timestamp = new Date().toISOString();
  const details = Object.entries(fields).map(([name, value]) => ` ${name}=${String(value)}`);
  const line = process.stderr.isTTY
    ? `${timestamp.slice(11, 19)} ${level.padEnd(7)} ${message}${details.join("")}`
    : JSON.stringify({ timestamp, level, event, message, ...fields });
  process.stderr.write(`${line}\n`);
}
