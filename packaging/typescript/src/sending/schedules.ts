/** The schedules that an App declares. The broker fires them, and checks what is left of their rules. */

import { checkOptions } from "../arguments.js";
import { type Duration, durationMs } from "../durations.js";
import { BadRequest, PayloadTooLarge } from "../errors.js";
import { SCHEDULE_BYTES_MAX, SCHEDULE_INTERVAL_MS_MIN, SCHEDULE_NODES_MAX } from "../generated/constants.js";
import type { ScheduleSpec, WorkflowNode } from "../generated/messages.js";
import { fitsName, show, warnOnce } from "../text.js";
import { callsOf, flatten, rootOf } from "./workflows.js";

/** Give either `cron` or `every`. */
export interface ScheduleOptions {
  /** A crontab expression of five fields, or a name such as `@daily`. */
  cron?: string;
  /** The IANA time zone of `cron`. The default is UTC. */
  tz?: string;
  /** An interval of at least a second. */
  every?: Duration;
  /** `skip` leaves out a due time while an earlier run is unfinished. */
  overlap?: "allow" | "skip";
  /** Of the due times that no worker took, keep one (`once`), none (`skip`) or up to 1,000 (`all`). */
  missed?: "once" | "skip" | "all";
  /** A run expires if it has not started this long after its due time. */
  expires?: Duration;
}

const CRON_NAME = /^@(hourly|daily|midnight|weekly|monthly|yearly|annually)$/i;
const CRON_FIELDS_MAX = [59, 23, 31, 12, 7];

/** Throws BadRequest or PayloadTooLarge. */
export function scheduleSpec(
  name: string,
  flow: unknown,
  options: ScheduleOptions,
  namespace: string,
): ScheduleSpec {
  const what = `the schedule ${show(name)}`;
  checkOptions(options, ["cron", "tz", "every", "overlap", "missed", "expires"], what);
  const root = rootOf(flow, `the second argument of ${what}`);
  const isCall = "spec" in root;
  const { cron, tz, every, overlap, missed, expires = isCall ? root.options.expires : undefined } = options;
  const nodes = flatten(root, namespace, false);
  const problem = problemOf(name, options) ?? problemOfTasks(nodes, isCall);
  if (problem) throw new BadRequest(`${what} ${problem}`);
  if (nodes.some(({ task }) => (task.payload?.length ?? 0) > SCHEDULE_BYTES_MAX))
    throw new PayloadTooLarge(
      `${what} has an input above ${SCHEDULE_BYTES_MAX} bytes; pass a reference to the data`,
    );
  if ([...callsOf(root)].some((call) => call.options.taskId))
    warnOnce(`${what} ignores taskId, since each run gets new ids`);
  return {
    name,
    task: { ...(nodes[0] as WorkflowNode).task, expiresAtMs: 0 },
    cron,
    tz,
    everyMs: durationMs(every ?? 0, "every"),
    overlap,
    missed,
    expiresMs: durationMs((expires ?? 0) as Duration, "expires"),
    workflow: isCall ? undefined : nodes,
  };
}

function problemOf(
  name: string,
  { cron, tz = "UTC", every, overlap = "allow", missed = "once" }: ScheduleOptions,
): string | undefined {
  if (typeof name !== "string" || !name || !fitsName(name))
    return "needs a name of 1 to 255 printable characters";
  if ((cron === undefined) === (every === undefined))
    return "needs either cron, such as '0 3 * * *', or every, such as '30s'";
  if (cron !== undefined && !isCron(cron))
    return `has the cron ${show(cron)}; it takes five fields, such as '0 3 * * *' for 03:00 daily`;
  if (every !== undefined && durationMs(every, "every") < SCHEDULE_INTERVAL_MS_MIN)
    return "needs an interval of at least a second";
  if (every !== undefined && tz !== "UTC")
    return "has an interval, which has no time zone; for a local time, use cron";
  if (!isTimeZone(tz)) return `has the tz ${show(tz)}; it takes an IANA name, such as 'Europe/Paris'`;
  if (!["allow", "skip"].includes(overlap)) return `has overlap ${show(overlap)}; it takes 'allow' or 'skip'`;
  if (!["once", "skip", "all"].includes(missed))
    return `has missed ${show(missed)}; it takes 'once', 'skip' or 'all'`;
  return undefined;
}

function problemOfTasks(nodes: WorkflowNode[], isCall: boolean): string | undefined {
  if (nodes.length > SCHEDULE_NODES_MAX)
    return `has more than ${SCHEDULE_NODES_MAX} tasks, chains and groups; schedule a task that calls them`;
  if (nodes.find(({ role }) => !role)?.task.delayMs)
    return "starts at its due time, so its first task cannot have a delay";
  if (nodes.some(({ task }) => task.scheduleAtMs || task.dependencies?.length))
    return "cannot have a task with scheduleAt or dependencies";
  if (!isCall && nodes.some(({ task }) => task.expiresAtMs))
    return "cannot have a member that expires; set expires on the schedule";
  return undefined;
}

/** It checks the fields and their highest values. The broker has the whole grammar. */
function isCron(cron: unknown): boolean {
  if (typeof cron !== "string") return false;
  const fields = cron.trim().split(/\s+/);
  const isInRange = (max: number, index: number): boolean =>
    (fields[index]?.match(/(?<![/#\d])\d+/g) ?? []).every((value) => Number(value) <= max);
  return (
    CRON_NAME.test(cron.trim()) ||
    (fields.length === CRON_FIELDS_MAX.length && CRON_FIELDS_MAX.every(isInRange))
  );
}

function isTimeZone(timeZone: string): boolean {
  try {
    return !!new Intl.DateTimeFormat("en", { timeZone }).resolvedOptions().timeZone;
  } catch {
    return false;
  }
}
