/** The worker's log. By default it goes to standard error: text on a terminal, and otherwise JSON like `tq-worker`'s. */

import { BadRequest } from "../errors.js";
import { warnOnce } from "../text.js";

/** pino's interface. The fields have an `event`, and for a task its `task_id`, `task_type` and `attempt`. */
export type Logger = Record<
  "info" | "warn" | "error",
  (fields: Record<string, unknown>, message: string) => void
>;

export type Log = (
  level: "info" | "warning" | "error",
  event: string,
  message: string,
  fields?: Record<string, unknown>,
) => void;

export function logTo(logger: Logger | undefined): Log {
  if (logger === undefined) return logToStandardError;
  if (
    !(["info", "warn", "error"] as const).every(
      (name) => typeof (logger as Logger | null)?.[name] === "function",
    )
  )
    throw new BadRequest("logger needs the methods info, warn and error, which take (fields, message)");
  return (level, event, message, fields) => {
    try {
      logger[level === "warning" ? "warn" : level]({ event, ...fields }, message);
    } catch {
      warnOnce("the App's logger has thrown, so such lines go to standard error");
      logToStandardError(level, event, message, fields);
    }
  };
}

const logToStandardError: Log = (level, event, message, fields = {}) => {
  const timestamp = new Date().toISOString();
  const details = Object.entries(fields).map(([name, value]) => ` ${name}=${String(value)}`);
  const line = process.stderr.isTTY
    ? `${timestamp.slice(11, 19)} ${level.padEnd(7)} ${message}${details.join("")}`
    : JSON.stringify({ timestamp, level, event, message, ...fields });
  process.stderr.write(`${line}\n`);
};
